//! `kvraft member list|add|promote|remove|update`: cluster membership.
//!
//! Invariants:
//! - the output matches etcdctl's, with ids in hexadecimal;
//! - a member is identified by its id, name or address, and ambiguous references are rejected;
//! - all requests are compatible with a plain etcd server, which ignores the auto-promotion flag;
//! - a new member does not vote before it has caught up. If it were a voter from the start, it
//!   would count as failed until then, and the loss of its disk could not be detected.

mod find;
mod render;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use kvraft_base::{Address, shell::quote};
use kvraft_client::{
    Client, Error, NewMember,
    proto::etcdserverpb::{Member, MemberAddResponse, MemberListResponse, ResponseHeader},
};

pub(crate) use self::{find::find, render::MemberReply};
use crate::{
    common::{
        connection::{Common, Connection, parse_member_address},
        suggestions::same_shell_flags,
        tables::ListOutput,
    },
    output::{WriteOut, print},
};

/// List or change the members of a running cluster
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft member list
  kvraft member add d --peer 10.0.0.4:2380               then run the printed command
  kvraft member add d --learner --peer 10.0.0.4:2380     replicates, but does not vote
  kvraft member promote d
  kvraft member update d --peer 10.0.0.14:2380
  kvraft member remove 8e9e05c52164694d

`kvraft server --join ENDPOINTS` adds a server and starts it in one step.")]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    action: MemberCommand,
}

#[derive(Subcommand, Debug)]
enum MemberCommand {
    List(ListArgs),
    Add(AddArgs),
    /// Promote a learner that has caught up to a voter
    #[command(after_help = "Example:
  kvraft member promote d")]
    Promote(TargetArgs),
    /// Remove a member permanently: its server exits, and its id is never reused
    #[command(after_help = "Examples:
  kvraft member remove d
  kvraft member remove 8e9e05c52164694d
  kvraft member remove 10.0.0.4:2380")]
    Remove(TargetArgs),
    Update(UpdateArgs),
}

/// List the members: id, whether started, name, peer and client addresses, and whether a learner
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft member list
  kvraft member list -w json")]
struct ListArgs {
    #[command(flatten)]
    output: ListOutput,
    #[command(flatten)]
    connection: Connection,
}

/// Add a member, and print the command that starts it
///
/// The member joins as a learner and is promoted automatically once it has caught up. With
/// --learner, or on etcd servers, it remains a learner until `kvraft member promote`.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft member add d --peer 10.0.0.4:2380
  kvraft member add d --learner --peer d.example:2380 --client d.example:2379")]
struct AddArgs {
    /// The new server's human-readable name
    name: String,
    /// Its address for other servers
    #[arg(long, value_name = "HOST:PORT", required = true, value_parser = parse_member_address)]
    peer: String,
    /// Its address for clients [default: the peer's host, and the peer port minus one]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_member_address)]
    client: Option<String>,
    /// Keep it a learner, which replicates all data but does not vote
    #[arg(long)]
    learner: bool,
    #[command(flatten)]
    common: Common,
}

// No doc comment: each subcommand that uses these arguments has its own help text.
#[derive(clap::Args, Debug)]
struct TargetArgs {
    /// The member's id in hexadecimal, name, or peer address
    member: String,
    #[command(flatten)]
    common: Common,
}

/// Change the peer addresses of a member
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  kvraft member update d --peer 10.0.0.14:2380")]
struct UpdateArgs {
    /// The new peer addresses, separated by commas
    #[arg(long, value_name = "HOST:PORT", required = true, value_delimiter = ',', value_parser = parse_peer)]
    peer: Vec<String>,
    #[command(flatten)]
    target: TargetArgs,
}

pub(crate) async fn run(args: MemberArgs) -> Result<()> {
    match args.action {
        MemberCommand::List(args) => list(args).await,
        MemberCommand::Add(args) => add(args).await,
        MemberCommand::Promote(target) => {
            let promote = async |client: &Client, id| {
                client.member_promote(id).await.map(|done| (done.header, done.members))
            };
            change(&target, ["promoting", "promoted in"], promote).await
        }
        MemberCommand::Remove(target) => {
            let remove = async |client: &Client, id| {
                client.member_remove(id).await.map(|done| (done.header, done.members))
            };
            change(&target, ["removing", "removed from"], remove).await
        }
        MemberCommand::Update(UpdateArgs { peer, target }) => {
            let update = async |client: &Client, id| {
                client.member_update(id, &peer).await.map(|done| (done.header, done.members))
            };
            change(&target, ["updating", "updated in"], update).await
        }
    }
}

async fn list(args: ListArgs) -> Result<()> {
    let list = async |client: &Client| Ok(client.member_list().await?);
    let MemberListResponse { header, members } = args.connection.ask(list).await?;
    match args.output.for_programs() {
        Some(write_out) => show(&MemberReply::List { header, members }, write_out),
        None => print(render::list_table(&members).as_bytes()),
    }
}

async fn add(args: AddArgs) -> Result<()> {
    let kind = if args.learner { NewMember::Learner } else { NewMember::LearnerToPromote };
    let mut flags = String::new();
    let add = async |client: &Client| {
        flags = same_shell_flags(client, &args.common.connection);
        let added = client.member_add([&args.peer], kind).await;
        let added = added.map_err(|error| hint_if_unknown(error, &flags));
        added.with_context(|| format!("adding {} at {}", args.name, args.peer))
    };
    let MemberAddResponse { header, member, members } = args.common.connection.ask(add).await?;
    let start = start_command(&args, &members)?;
    let member = member.context("the response lacks the added member")?;
    let undo = format!("kvraft member remove {:#x}{flags}", member.id);
    show(&MemberReply::Added { header, member, members, start, undo }, args.common.output.write_out)
}

/// Looks up the member, sends `request` with its id, and prints the result.
async fn change(
    TargetArgs { member, common }: &TargetArgs,
    [action, what]: [&'static str; 2],
    request: impl AsyncFnOnce(&Client, u64) -> Result<(Option<ResponseHeader>, Vec<Member>), Error>,
) -> Result<()> {
    let change = async |client: &Client| {
        let list = client.member_list().await.context("listing the members")?;
        let id = find(&list.members, member)?.id;
        let flags = same_shell_flags(client, &common.connection);
        let changed = request(client, id).await.map_err(|error| hint_if_unknown(error, &flags));
        let (header, members) = changed.with_context(|| format!("{action} {member}"))?;
        Ok(MemberReply::Changed { what, id, header, members })
    };
    show(&common.connection.ask(change).await?, common.output.write_out)
}

fn show(reply: &MemberReply, write_out: WriteOut) -> Result<()> {
    print(&reply.render(write_out)?)
}

/// Adds a hint to an error that leaves the outcome of a change unknown.
fn hint_if_unknown(error: Error, flags: &str) -> anyhow::Error {
    let certain = error.is_certain();
    let error = anyhow::Error::new(error);
    if certain {
        error
    } else {
        error.context(format!("`kvraft member list{flags}` shows whether the change was applied"))
    }
}

/// The command that starts the member that was added.
fn start_command(args: &AddArgs, members: &[Member]) -> Result<String> {
    let (host, port) =
        Address::new(&args.peer).host_and_port().context("the peer address lacks a port")?;
    let client = match &args.client {
        Some(client) => client.clone(),
        None => {
            format!("{host}:{}", port.checked_sub(1).filter(|port| *port != 0).unwrap_or(2379))
        }
    };
    let endpoints = endpoints_to_join(args, members).join(",");
    let mut words = vec!["server".to_owned(), "--join".to_owned(), endpoints];
    words.extend(["--name".to_owned(), args.name.clone()]);
    words.extend(["--data-dir".to_owned(), args.name.clone()]);
    for (role, address) in [("client", &client), ("peer", &args.peer)] {
        let listen = listen_address(address);
        words.extend([format!("--listen-{role}"), listen.clone()]);
        if listen != *address {
            words.extend([format!("--advertise-{role}"), address.clone()]);
        }
    }
    if args.learner {
        words.push("--learner".to_owned());
    }
    let words: Vec<String> = words.iter().map(|word| quote(word)).collect();
    Ok(format!("kvraft {}", words.join(" ")))
}

/// Returns the endpoints for `--join`. Uses the members' advertised client addresses if the new
/// server could not reach this command's endpoints, or if a coordinator is used.
fn endpoints_to_join(args: &AddArgs, members: &[Member]) -> Vec<String> {
    let given = args.common.connection.endpoints();
    let is_local = |address: &String| Address::new(address).is_local();
    let is_elsewhere = !is_local(&args.peer) && given.iter().all(is_local);
    if !is_elsewhere && !args.common.connection.has_coordinator() {
        return given;
    }
    let urls = members.iter().filter_map(|member| member.client_ur_ls.first());
    let endpoints = urls.map(|url| match Address::new(url) {
        Address { scheme: Some("http"), target } => target.to_owned(),
        _ => url.clone(),
    });
    let endpoints: Vec<String> = endpoints.collect();
    if endpoints.is_empty() { given } else { endpoints }
}

/// Parses a peer address, which may be the URL of a Unix socket.
fn parse_peer(text: &str) -> Result<String, String> {
    text.parse::<kvraft_server::UnixUrl>().map(String::from).or_else(|_| parse_member_address(text))
}

/// The listen address for an advertised address. A host name maps to all interfaces.
fn listen_address(address: &str) -> String {
    match (address.parse::<std::net::SocketAddr>(), Address::new(address).host_and_port()) {
        (Err(_), Some((_, port))) => format!("0.0.0.0:{port}"),
        _ => address.to_owned(),
    }
}

#[cfg(test)]
mod tests;
