//! Golden-file scenarios in `testdata/*.txt`, which hold commands and their expected output.
//! `UPDATE_GOLDENFILES=1` rewrites the output; review the diff like code. A command in parentheses
//! prints nothing.
//!
//! Ids and numbers are unquoted, and lists are quoted.
//!
//! Servers and disks:
//! - `cluster N [SETTING=NUMBER …]`: creates servers 1 to N without starting them; see
//!   [`Script::cluster`];
//! - `disk ID log="TERM TERMxCOUNT …" [term=T] [commit=I] [applied=I] [released=I] [attested=I]
//!   [config=I] [members=1]`: sets the server's disk contents at startup. The entry at `config` is
//!   the cluster's configuration. With `members`, the journal records its base configuration;
//! - `start [ID …]`, `crash ID`;
//! - `damage ID keep=I`: drops the durable entries after that index;
//! - `hold ID`: holds writes until `sync ID [COUNT]` syncs them;
//! - `stall ID`: stalls the state machine until `apply ID [COUNT]` lets it apply entries;
//! - `free ID`: lets the disk and state machine run freely again;
//! - `settle ID [release=I]`: checkpoints the applied state, and releases journal entries.
//!
//! Network and time:
//! - `block FROM TO`, `unblock FROM TO`: blocks or unblocks one direction of a link;
//! - `cut ID`, `heal ID`: cuts or restores all links of a server;
//! - `close ID PEER`, `open ID PEER`: notifies the server that the connection closed or opened;
//! - `deliver [type=BODY] [from=ID] [to=ID] [skip=N] [count=N]`: delivers matching messages that
//!   are currently in flight;
//! - `drop …` discards them, and `repeat …` delivers them and keeps them in flight;
//! - `together …`: delivers each server's messages as one batch;
//! - `stabilize`: delivers all messages without advancing time;
//! - `inject FROM TO term=T BODY …`: delivers a forged message; see `inject.rs`;
//! - `ship`: sends pending snapshots; `ship start` and `ship end` do so in two steps;
//! - `ship repeat` keeps them pending for redelivery, and `ship unreported` does not notify the
//!   sender;
//! - `timeout ID`: advances time to this server's deadline and fires it;
//! - `run MS` runs all servers for that long, and `pause MS` advances time without running them.
//!
//! Requests and output:
//! - `elect ID`: starts any stopped servers, lets this server campaign, and delivers all responses;
//! - `unreachable ID`, `suspect ID`: the coordinator reports that it has lost the leader, and hints
//!   that this server should campaign;
//! - `propose ID [VALUE …]`, `batch ID [VALUE …]` (as one batch), `read ID`;
//! - `change ID [voter|learner|auto|remove|promote|demote|update=ID …]`: requests all changes at
//!   once. `auto` adds a learner that is promoted once it has caught up. Spare servers are created
//!   with `cluster N spare=M`;
//! - `transfer ID [SUCCESSOR]`: transfers leadership;
//! - `status [ID …]`, `log [ID …]`, `members [ID …]`;
//! - `pending` prints the messages in flight, and `due ID` the time until a server's deadline;
//! - `verbose`: also prints messages as they are sent.

use std::{
    error::Error,
    fmt::Write as _,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use goldenscript::{Argument, Command, Context, Runner};
use kvraft_base::{Entry, EntryKind, Index, MemberId, MemberInfo, Position, Term};
use kvraft_raft::{Change, Config, Input, LeaseReads, Membership, Message, RoleName};

use crate::{inject, text::describe, world::World};

/// Runs every scenario file. Each must begin with a comment that states the rule it demonstrates.
#[test]
fn scenarios_match_their_golden_output() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let mut paths: Vec<_> = dir.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    paths.sort();
    assert!(paths.len() >= 12, "scenario files are missing");
    let mut failed = Vec::new();
    for path in paths {
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("# "), "{name} must start with a comment that states its rule");
        let run = || {
            let mut script = Script { world: World::new(1, 1, |_| {}) };
            goldenscript::run(&mut script, &path).unwrap();
        };
        // Continue after a failure, so that one run shows every scenario that a change affects.
        if catch_unwind(AssertUnwindSafe(run)).is_err() {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "output differs from the golden file: {}", failed.join(" "));
}

struct Script {
    world: World,
}

pub(crate) type Result<T> = std::result::Result<T, Box<dyn Error>>;

pub(crate) struct Args<'a>(&'a [Argument]);

impl<'a> Args<'a> {
    pub(crate) fn named(&self, name: &str) -> Option<&str> {
        self.0.iter().find_map(|argument| match argument {
            Argument::KeyValue(key, value) if key == name => Some(value.as_str()),
            _ => None,
        })
    }

    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.named(name).map(str::parse).transpose()?)
    }

    /// Parses a list of terms: `4` is one entry of term 4, `4x20` is twenty, and `4..8` is 4, 6 and
    /// 8.
    pub(crate) fn terms(&self, name: &str) -> Result<Vec<u64>> {
        let mut terms = Vec::new();
        for run in self.named(name).unwrap_or_default().split_whitespace() {
            if let Some((first, last)) = run.split_once("..") {
                terms.extend((first.parse::<u64>()?..=last.parse::<u64>()?).step_by(2));
                continue;
            }
            let (term, count) = run.split_once('x').unwrap_or((run, "1"));
            let term: u64 = term.parse()?;
            let count: usize = count.parse()?;
            terms.extend(std::iter::repeat_n(term, count));
        }
        Ok(terms)
    }

    pub(crate) fn positional(&self) -> Vec<&'a str> {
        let positional = |argument: &'a Argument| match argument {
            Argument::Positional(value) => Some(value.as_str()),
            _ => None,
        };
        self.0.iter().filter_map(positional).collect()
    }

    pub(crate) fn id(&self, at: usize) -> Result<MemberId> {
        Ok(MemberId(self.positional().get(at).ok_or("an id is missing")?.parse()?))
    }
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, _context: &Context) -> Result<String> {
        let args = Args(&command.args);
        let mut text = self.execute(&command.name, &args)?;
        for line in self.world.trace.drain(..) {
            writeln!(text, "{line}")?;
        }
        Ok(text)
    }
}

impl Script {
    fn execute(&mut self, name: &str, args: &Args<'_>) -> Result<String> {
        match name {
            "cluster" => self.cluster(args)?,
            "disk" => self.disk(args)?,
            "start" => {
                for id in self.ids(args)? {
                    self.world.start(id, 0)?;
                }
            }
            "crash" => self.world.crash(args.id(0)?),
            "damage" => {
                let keep = Index(args.number("keep")?.ok_or("missing keep=INDEX")?);
                self.world.node(args.id(0)?).disk.entries.retain(|entry| entry.index <= keep);
            }
            "block" => drop(self.world.blocked.insert((args.id(0)?, args.id(1)?))),
            "unblock" => drop(self.world.blocked.remove(&(args.id(0)?, args.id(1)?))),
            "cut" => self.world.node(args.id(0)?).cut = true,
            "heal" => self.world.node(args.id(0)?).cut = false,
            "close" => {
                self.world.turn(args.id(0)?, vec![Input::Disconnected { peer: args.id(1)? }])
            }
            "open" => self.world.turn(args.id(0)?, vec![Input::Connected { peer: args.id(1)? }]),
            "suspect" => self.world.turn(args.id(0)?, vec![Input::LeaderSuspected]),
            "unreachable" => self.world.turn(args.id(0)?, vec![Input::CoordinatorLostLeader]),
            "due" => {
                let id = args.id(0)?;
                let wait = self.world.due(id).ok_or("the server is down")?.since(self.world.now);
                return Ok(format!("{id}: due in {} ms\n", wait.as_millis()));
            }
            "verbose" => self.world.verbose = true,
            "status" => return self.status(args),
            "log" => return self.log(args),
            "members" => return self.members(args),
            "elect" | "timeout" | "run" | "pause" => return self.pass_time(name, args),
            "deliver" | "drop" | "repeat" | "together" => self.move_messages(name, args)?,
            "stabilize" => self.world.deliver_all(),
            "pending" => {
                return Ok(self.world.network.iter().map(|m| describe(m) + "\n").collect());
            }
            "hold" => self.world.node(args.id(0)?).manual_disk = true,
            "stall" => self.world.node(args.id(0)?).manual_machine = true,
            "sync" | "apply" | "settle" | "free" => self.progress(name, args)?,
            "propose" | "batch" | "read" => self.request(name, args)?,
            "change" => self.change(args)?,
            "transfer" => self.world.transfer(args.id(0)?, args.id(1).ok()),
            "ship" => return self.ship(args),
            "inject" => self.world.deliver(inject::message(args)?),
            other => return Err(format!("unknown command {other}").into()),
        }
        Ok(String::new())
    }

    fn pass_time(&mut self, name: &str, args: &Args<'_>) -> Result<String> {
        if let "run" | "pause" = name {
            let span: u64 = args.positional().first().ok_or("missing duration")?.parse()?;
            if name == "run" {
                self.world.run_for(span);
            } else {
                self.world.now = self.world.now + Duration::from_millis(span);
            }
            return Ok(String::new());
        }
        let id = args.id(0)?;
        if name == "elect" {
            for id in self.world.ids() {
                if self.world.node(id).raft.is_none() {
                    self.world.start(id, 0)?;
                }
            }
        }
        let deadline = self.world.due(id).ok_or("the server is down")?;
        self.world.now = self.world.now.max(deadline);
        self.world.turn(id, Vec::new());
        if name == "timeout" {
            return Ok(String::new());
        }
        self.world.deliver_all();
        self.world.trace.clear();
        let status = self.world.node(id).status().ok_or("the server is down")?;
        match status.role {
            RoleName::Leader => Ok(format!("{id} leads term {}\n", status.term)),
            other => Err(format!("{id} was not elected, it is {other:?}").into()),
        }
    }

    /// Commands that advance a server's disk and state machine.
    fn progress(&mut self, name: &str, args: &Args<'_>) -> Result<()> {
        let id = args.id(0)?;
        if name == "settle" {
            let release = args.number("release")?.map(Index);
            self.world.settle(id, release);
            return Ok(());
        }
        if name == "free" {
            self.world.node(id).manual_disk = false;
            self.world.node(id).manual_machine = false;
            let inputs = [
                self.world.complete_writes(id, usize::MAX),
                self.world.apply_entries(id, usize::MAX),
            ];
            self.world.turn(id, inputs.into_iter().flatten().collect());
            return Ok(());
        }
        let count = args.positional().get(1).map(|count| count.parse()).transpose()?;
        let count = count.unwrap_or(usize::MAX);
        match name {
            "sync" => self.world.sync(id, count),
            _ => self.world.apply(id, count),
        }
        Ok(())
    }

    fn request(&mut self, name: &str, args: &Args<'_>) -> Result<()> {
        let id = args.id(0)?;
        let values: Vec<&[u8]> =
            args.positional().into_iter().skip(1).map(|value| value.as_bytes()).collect();
        match name {
            "read" => drop(self.world.read(id)),
            "batch" => drop(self.world.propose_batch(id, &values)),
            _ => {
                for value in values {
                    self.world.propose(id, value);
                }
            }
        }
        Ok(())
    }

    fn change(&mut self, args: &Args<'_>) -> Result<()> {
        let mut changes = Vec::new();
        for argument in args.0 {
            let Argument::KeyValue(kind, id) = argument else { continue };
            let id = MemberId(id.parse()?);
            let info = MemberInfo { name: format!("server {id}"), ..MemberInfo::default() };
            changes.push(match kind.as_str() {
                "voter" => Change::AddVoter { id, info },
                "learner" => Change::AddLearner { id, info, promote: false },
                "auto" => Change::AddLearner { id, info, promote: true },
                "remove" => Change::Remove { id },
                "promote" => Change::Promote { id },
                "demote" => Change::Demote { id },
                "update" => Change::Update { id, info: info.into() },
                other => return Err(format!("unknown change {other}").into()),
            });
        }
        self.world.change(args.id(0)?, changes);
        Ok(())
    }

    fn ids(&self, args: &Args<'_>) -> Result<Vec<MemberId>> {
        let positional = args.positional();
        if positional.is_empty() {
            return Ok(self.world.ids());
        }
        (0..positional.len()).map(|at| args.id(at)).collect()
    }

    /// Settings: `spare`, `lease` (enables the read lease, with this clock drift in parts per
    /// million), `append`, `inflight`, `inflight_bytes`, `window`, `catch_up`, `apply` and
    /// `uncommitted`.
    fn cluster(&mut self, args: &Args<'_>) -> Result<()> {
        let mut config = Config::new(MemberId(1));
        let settings = [
            ("append", &mut config.append_size_bytes_max),
            ("inflight", &mut config.inflight_count_max),
            ("inflight_bytes", &mut config.inflight_bytes_max),
            ("window", &mut config.window_bytes_max),
            ("catch_up", &mut config.catch_up_bytes_min),
            ("apply", &mut config.apply_bytes_max),
            ("uncommitted", &mut config.uncommitted_bytes_max),
        ];
        for (name, setting) in settings {
            if let Some(value) = args.number(name)? {
                *setting = value.try_into()?;
            }
        }
        if let Some(ppm) = args.number("lease")? {
            let drift_ppm_max = ppm.try_into()?;
            config.lease = Some(LeaseReads { drift_ppm_max, margin: Duration::ZERO });
        }
        config.defers_to_coordinator = args.number("defer")?.is_some();
        let spare_count = args.number("spare")?.unwrap_or(0);
        self.world = World::with_spares(args.id(0)?.0, spare_count, 1, |own| {
            *own = Config { id: own.id, ..config.clone() };
        });
        Ok(())
    }

    fn disk(&mut self, args: &Args<'_>) -> Result<()> {
        let terms = args.terms("log")?;
        let mut entries = make_entries(0, &terms);
        if let Some(index) = args.number("config")? {
            let entry = entries.iter_mut().find(|entry| entry.index.0 == index);
            let entry = entry.ok_or("the log has no such entry")?;
            let payload = self.world.members.encode();
            *entry = Entry::new(entry.term, entry.index, EntryKind::Config, payload);
        }
        let at = |index: u64| {
            let found = entries.iter().find(|entry| entry.index.0 == index);
            found.map_or(Position::ZERO, Entry::position)
        };
        let disk = &mut self.world.node(args.id(0)?).disk;
        disk.table = at(args.number("applied")?.unwrap_or(0));
        disk.released = at(args.number("released")?.unwrap_or(0));
        disk.attested = Index(args.number("attested")?.unwrap_or(0));
        disk.records_members = args.number("members")?.is_some();
        disk.hard_state.commit = Index(args.number("commit")?.unwrap_or(0));
        let last = terms.last().copied().unwrap_or(0);
        disk.hard_state.term = Term(args.number("term")?.unwrap_or(last));
        let released = disk.released.index;
        disk.entries = entries.into_iter().filter(|entry| released < entry.index).collect();
        Ok(())
    }

    fn move_messages(&mut self, how: &str, args: &Args<'_>) -> Result<()> {
        let from = args.number("from")?;
        let to = args.number("to")?;
        let skip = args.number("skip")?.unwrap_or(0);
        let end = args.number("count")?.map_or(u64::MAX, |count| skip + count);
        let mut seen = 0;
        let mut chosen = |message: &Message| {
            let right = args.named("type").is_none_or(|name| name == message.body.name())
                && from.is_none_or(|id| id == message.from.0)
                && to.is_none_or(|id| id == message.to.0);
            seen += u64::from(right);
            right && skip < seen && seen <= end
        };
        let network = std::mem::take(&mut self.world.network);
        let (taken, left): (Vec<_>, Vec<_>) = network.into_iter().partition(|m| chosen(m));
        self.world.network = left;
        if how == "repeat" {
            self.world.network.extend(taken.iter().cloned());
        }
        match how {
            "drop" => {}
            "together" => self.world.deliver_together(taken),
            _ => taken.into_iter().for_each(|message| self.world.deliver(message)),
        }
        Ok(())
    }

    fn ship(&mut self, args: &Args<'_>) -> Result<String> {
        let how = args.positional().first().copied().unwrap_or_default();
        let mut text = String::new();
        if how == "end" {
            for id in self.world.ids() {
                self.world.finish_snapshot(id);
            }
            return Ok(text);
        }
        let pending_snapshots = std::mem::take(&mut self.world.pending_snapshots);
        if how == "repeat" {
            self.world.pending_snapshots.extend(pending_snapshots.iter().cloned());
        }
        for snapshot in pending_snapshots {
            let begun = match how {
                "start" | "unreported" => self.world.begin_install(&snapshot),
                _ => self.world.ship(&snapshot),
            };
            let taken = match (begun, how) {
                (true, "start") => "begun",
                (true, "unreported") => {
                    self.world.install(snapshot.to);
                    "installed"
                }
                (true, _) => "installed",
                (false, _) => "not wanted",
            };
            writeln!(text, "snapshot {} for {}: {taken}", snapshot.position, snapshot.to)?;
        }
        Ok(text)
    }

    fn status(&self, args: &Args<'_>) -> Result<String> {
        self.world.check_log_matching();
        let mut text = String::new();
        for id in self.ids(args)? {
            let Some(status) = self.world.nodes[&id].status() else {
                writeln!(text, "{id}: down")?;
                continue;
            };
            let leader = status.leader.map_or_else(|| "-".to_owned(), |leader| leader.to_string());
            write!(
                text,
                "{id}: {:?} term={} leader={leader} last={} durable={} commit={} applied={}",
                status.role,
                status.term,
                status.last,
                status.durable,
                status.commit,
                status.applied
            )?;
            text.push_str(if status.log_incomplete { " log-incomplete" } else { "" });
            writeln!(text, "{}", if status.state_missing { " state-missing" } else { "" })?;
            for peer in status.peers {
                let id = peer.id;
                let matched = peer.matched;
                let next = peer.next;
                writeln!(text, "   {id}: {:?} matched={matched} next={next}", peer.state)?;
            }
        }
        Ok(text)
    }

    /// Prints the configuration in effect at each server.
    fn members(&self, args: &Args<'_>) -> Result<String> {
        let mut text = String::new();
        for id in self.ids(args)? {
            let Some(status) = self.world.nodes[&id].status() else { continue };
            let Membership { index, members, committed } = status.membership;
            let known = if committed { "committed" } else { "not known to be committed" };
            writeln!(text, "{id}: {members} at {index}, {known}")?;
        }
        Ok(text)
    }

    fn log(&self, args: &Args<'_>) -> Result<String> {
        let mut text = String::new();
        for id in self.ids(args)? {
            let journal = self.world.nodes[&id].journal();
            let runs: Vec<String> =
                journal.entries.chunk_by(|a, b| a.term == b.term).map(run).collect();
            writeln!(text, "{id}: after {}: {}", journal.released, runs.join(" "))?;
        }
        Ok(text)
    }
}

/// Formats a run of entries with the same term, in the syntax of `disk`.
fn run(entries: &[Entry]) -> String {
    let term = entries[0].term;
    match entries.len() {
        long @ 5.. => format!("{term}x{long}"),
        short => vec![term.to_string(); short].join(" "),
    }
}

/// Creates entries with these terms after `index`. Equal positions get equal payloads.
pub(crate) fn make_entries(index: u64, terms: &[u64]) -> Vec<Entry> {
    let make = |(term, index)| {
        let payload = Bytes::from(format!("{term}.{index}"));
        Entry::new(Term(term), Index(index), EntryKind::Command, payload)
    };
    terms.iter().copied().zip(index + 1..).map(make).collect()
}
