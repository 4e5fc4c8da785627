//! `kvraft put|get|del|txn|compact`: one request each, with etcdctl's output.
//!
//! Invariants:
//! - results go to standard output, and errors to standard error with a non-zero exit code;
//! - all requests are compatible with a plain etcd server.

mod json;
mod options;
mod reply;
mod simple;
mod txn_text;
mod words;

use std::{io::IsTerminal as _, time::Duration};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kvraft_client::{Client, proto::etcdserverpb::TxnRequest};
use kvraft_input::Limit;

pub(crate) use self::{
    options::{
        CompactOptions, DelOptions, DelWarning, GetOptions, PutOptions, Show, Span, WatchOptions,
        parse_lease,
    },
    reply::{MemberStatus, Reply},
    txn_text::{Sections, Transaction},
    words::{in_quotes, words},
};
use crate::common::connection::Common;

/// Time in which the user can cancel a deletion after its warning, as in etcdctl.
const DEL_PAUSE: Duration = Duration::from_secs(2);

/// Write a key
///
/// Without a value, the value is read from standard input, which must not be empty.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft put color blue
  kvraft put color green --prev-kv
  kvraft put photo < photo.jpg
  kvraft put -- key -value-with-a-dash")]
pub(crate) struct PutArgs {
    #[command(flatten)]
    options: PutOptions,
    #[command(flatten)]
    common: Common,
}

/// Read a key or a range of keys
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft get color
  kvraft get color --print-value-only
  kvraft get user/ --prefix --keys-only --limit 10
  kvraft get a f                           all keys from a up to but not including f
  kvraft get '' --prefix --count-only      the number of keys
  kvraft get color --rev 7 -w json         as it was at revision 7
  kvraft get /registry/namespaces/default --decode")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    options: GetOptions,
    /// Print Kubernetes' protobuf values as YAML, including Secrets; other values are unchanged
    #[arg(long)]
    decode: bool,
    #[command(flatten)]
    common: Common,
}

/// Delete a key or a range of keys, and print the number deleted
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft del color
  kvraft del user/ --prefix --prev-kv
  kvraft del --range a f                   all keys from a up to but not including f")]
pub(crate) struct DelArgs {
    #[command(flatten)]
    options: DelOptions,
    #[command(flatten)]
    common: Common,
}

/// Run a transaction: compare keys, then run one of two lists of operations
///
/// Reads three sections from standard input, each ended by an empty line: the comparisons, the
/// operations to run if all hold, and the operations to run otherwise. A comparison is
/// TARGET("KEY") OP "VALUE" with TARGET one of value, version, create, mod, lease (or val, ver, c,
/// m) and OP one of = != < >. An operation is put, get or del with its options.
///
/// If the input ends before the third empty line, nothing is run.
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  kvraft txn <<'END'
  value(\"color\") = \"blue\"

  put color green
  get color

  put color blue

  END")]
pub(crate) struct TxnArgs {
    /// Prompt for each part, as etcdctl does
    #[arg(short, long)]
    interactive: bool,
    #[command(flatten)]
    common: Common,
}

/// Delete the history before a revision
///
/// Current values stay, but older revisions can no longer be read, watched or reverted to.
/// `kvraft usage` shows the current revision and the size of the history. To compact regularly,
/// start the servers with --auto-compaction 8h, or with etcd's --auto-compaction-retention.
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  kvraft compact 1200 --physical")]
pub(crate) struct CompactArgs {
    #[command(flatten)]
    options: CompactOptions,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn put(args: PutArgs) -> Result<()> {
    let mut options = args.options;
    if options.wants_value() {
        let value = Limit::REQUEST.read_stream(std::io::stdin()).context("reading the value")?;
        // A program that fails before its first output leaves the pipe empty.
        ensure!(
            !value.is_empty(),
            "the key was not changed, because standard input is empty; to write an empty value, \
             pass '' as the value"
        );
        options.set_value(value);
    }
    show(args.common, async |client| put_with(client, options).await).await
}

pub(crate) async fn get(args: GetArgs) -> Result<()> {
    let read = async |client: &Client| {
        let mut reply = get_with(client, args.options).await?;
        if let Reply::Range(response, show) = &mut reply
            && args.decode
        {
            let decoded = response.kvs.iter_mut().map(|record| decode(&mut record.value));
            // In a stream of YAML documents, each starts with `---`. JSON values are YAML too.
            if decoded.filter(|it| *it).count() > 0
                && *show == Show::Values
                && response.kvs.len() > 1
            {
                for record in &mut response.kvs {
                    record.value = [b"---\n", &record.value[..]].concat().into();
                }
            }
        }
        Ok(reply)
    };
    show(args.common, read).await
}

/// Replaces a Kubernetes object by its YAML. Returns false for any other value.
fn decode(value: &mut Bytes) -> bool {
    let Some(object) = kvraft_keyspace::kubernetes::Object::decode(value) else { return false };
    let mut yaml = object.to_yaml();
    // Each value is printed with a newline of its own.
    yaml.pop();
    *value = yaml.into();
    true
}

pub(crate) async fn del(args: DelArgs) -> Result<()> {
    warn_of_deletions(args.options.warning().as_slice()).await;
    show(args.common, async |client| del_with(client, args.options).await).await
}

pub(crate) async fn txn(args: TxnArgs) -> Result<()> {
    let mut sections = Sections::default();
    let is_prompting = args.interactive || std::io::stdin().is_terminal();
    if is_prompting {
        println!("{}", sections.title());
    }
    let read_line = |sections: &Sections| {
        anyhow::Ok(sections.next_limit()?.read_complete_line(std::io::stdin().lock())?)
    };
    while let Some(line) = read_line(&sections).context("the transaction was not run")? {
        if sections.push(&line)? {
            break;
        }
        if is_prompting && sections.is_at_start() {
            println!("{}", sections.title());
        }
    }
    let Transaction { request, warnings } = sections.finish()?;
    warn_of_deletions(&warnings).await;
    show(args.common, async |client| txn_with(client, request).await).await
}

pub(crate) async fn compact(args: CompactArgs) -> Result<()> {
    show(args.common, async |client| compact_with(client, args.options).await).await
}

/// Runs a command and prints its reply.
async fn show(common: Common, command: impl AsyncFnOnce(&Client) -> Result<Reply>) -> Result<()> {
    let reply = common.connection.ask(command).await?;
    reply.print(common.output.write_out)
}

pub(crate) async fn put_with(client: &Client, options: PutOptions) -> Result<Reply> {
    Ok(Reply::Put(client.put_with(options.request()?).await?))
}

pub(crate) async fn get_with(client: &Client, options: GetOptions) -> Result<Reply> {
    let show = options.show();
    Ok(Reply::Range(client.range(options.request()?).await?, show))
}

/// Prints the warnings, and pauses so that the user can cancel.
pub(crate) async fn warn_of_deletions(warnings: &[DelWarning]) {
    for warning in warnings {
        let scope = match warning {
            DelWarning::Range { key, end } => format!(" from {key} up to {end} (exclusive)"),
            DelWarning::AllKeys => String::new(),
        };
        eprintln!("warning: this deletes ALL keys{scope}; if that is intended, add --range");
    }
    // etcdctl pauses only for a range, so a script that clears a store must not become slower.
    let is_terminal = std::io::stdin().is_terminal();
    if warnings.iter().any(|warning| is_terminal || *warning != DelWarning::AllKeys) {
        eprintln!("Press Ctrl-C within {} seconds to cancel.", DEL_PAUSE.as_secs());
        tokio::time::sleep(DEL_PAUSE).await;
    }
}

pub(crate) async fn del_with(client: &Client, options: DelOptions) -> Result<Reply> {
    Ok(Reply::Delete(client.delete_range(options.request()?).await?))
}

pub(crate) async fn txn_with(client: &Client, request: TxnRequest) -> Result<Reply> {
    Ok(Reply::Txn(client.txn(request).await?))
}

pub(crate) async fn compact_with(client: &Client, options: CompactOptions) -> Result<Reply> {
    let response = client.compact(options.revision, options.physical).await?;
    Ok(Reply::Compact(response, options.revision))
}

#[cfg(test)]
mod tests;
