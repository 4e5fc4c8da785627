//! `kvraft quota`: sets, removes and lists storage quotas per key prefix.

use anyhow::{Result, anyhow, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use kvraft_base::{Escaped, units::format_size};
use kvraft_client::{Error, proto::kvraft::v1::Quota};
use kvraft_server::parse_size;
use serde_json::{Value, json};
use tonic::Code;

use crate::{
    common::{
        connection::Connection,
        tables::{ListOutput, table},
    },
    output::{WriteOut, json_line, print},
};

/// Limit the storage that the keys under a prefix may use
///
/// A quota counts the current keys and values, and not their older revisions. A write that would
/// exceed it is rejected. Deletes, and writes that use no more space, always succeed.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft quota set /registry/events/ 500MiB
  kvraft quota list
  kvraft quota remove /registry/events/")]
pub(crate) struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(clap::Subcommand, Debug)]
enum QuotaCommand {
    /// Set or change the quota of a prefix
    Set {
        /// The prefix
        prefix: String,
        /// The limit, such as 500MiB
        #[arg(value_parser = parse_size)]
        size: u64,
        #[command(flatten)]
        connection: Connection,
    },
    /// Remove the quota of a prefix
    Remove {
        /// The prefix
        prefix: String,
        #[command(flatten)]
        connection: Connection,
    },
    /// List the quotas and their usage
    List {
        #[command(flatten)]
        output: ListOutput,
        #[command(flatten)]
        connection: Connection,
    },
}

pub(crate) async fn run(args: QuotaArgs) -> Result<()> {
    match args.command {
        QuotaCommand::Set { prefix, size, connection } => {
            let client = connection.client()?;
            client.set_quota(prefix.clone(), Some(size)).await.map_err(explain)?;
            let quotas = client.quotas().await.map_err(explain)?;
            let set = quotas.iter().filter(|quota| quota.prefix == prefix);
            print(set.map(line).collect::<String>().as_bytes())
        }
        QuotaCommand::Remove { prefix, connection } => {
            let client = connection.client()?;
            let quotas = client.quotas().await.map_err(explain)?;
            let exists = quotas.iter().any(|quota| quota.prefix == prefix);
            ensure!(exists, "prefix {prefix} has no quota; `kvraft quota list` shows all quotas");
            client.set_quota(prefix.clone(), None).await.map_err(explain)?;
            print(format!("Quota of {prefix} removed\n").as_bytes())
        }
        QuotaCommand::List { output, connection } => {
            let quotas = connection.client()?.quotas().await.map_err(explain)?;
            print(&render(&quotas, output.for_programs())?)
        }
    }
}

fn explain(error: Error) -> anyhow::Error {
    match error {
        Error::Refused { code: Code::Unimplemented, .. } => {
            anyhow!("quotas require kvraft servers that support cluster version 8")
        }
        Error::Refused { code: Code::PermissionDenied, .. } => {
            anyhow!("this command requires the role root")
        }
        other => other.into(),
    }
}

fn line(Quota { prefix, size_bytes_max, used_bytes }: &Quota) -> String {
    format!("{}: {used_bytes} of {size_bytes_max} bytes used\n", Escaped(prefix))
}

fn render(quotas: &[Quota], format: Option<WriteOut>) -> Result<Vec<u8>> {
    let as_json = |Quota { prefix, size_bytes_max, used_bytes }: &Quota| {
        let prefix = STANDARD.encode(prefix);
        json!({"prefix": prefix, "sizeBytesMax": size_bytes_max, "usedBytes": used_bytes})
    };
    let row = |quota: &Quota| {
        let [used, limit] = [quota.used_bytes, quota.size_bytes_max].map(format_size);
        [Escaped(&quota.prefix).to_string(), used, limit]
    };
    Ok(match format {
        Some(WriteOut::Json) => json_line(&quotas.iter().map(as_json).collect::<Value>())?,
        Some(WriteOut::Simple) => quotas.iter().map(line).collect::<String>().into(),
        None => table(["prefix", "used", "quota"], quotas.iter().map(row)).into(),
    })
}
