//! Scripts (seed, settings, client operations and faults), with their text form and random
//! generation.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use kvraft_base::{Instant, Prng};

use super::System;
use crate::{
    network::NetworkConfig,
    plan::{
        CLIENT_MAX, Fault, FaultChoice, FaultKind, FaultKinds, Plan, PlanError, RunConfig, Target,
        TimedFault, header_error, read_lines,
    },
    settings::settings,
    time::{parse_time, seconds},
};

settings! {
    /// The settings for simulating a user-defined system: servers, fault phase, disks and network.
    StageConfig {}

    /// The default settings: three servers on a healthy network.
    plain;

    /// Servers, with ids 1 and upwards.
    "servers": servers: u64 = 3, "1 to 64", |count| (1..=64).contains(count);
    /// The end of the fault phase. All faults are repaired at that time.
    "first-phase": faults_until: Duration = Duration::from_secs(5),
        "a time such as 4.000s, up to 600s", |time: &Duration| *time <= Duration::from_secs(600);
    /// Whether disks have zero latency. Otherwise each disk has its own random latencies.
    "free-disks": free_disks: bool = true, "yes or no", |_| true;
}

/// An operation of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line<O> {
    /// The client's number.
    pub client: u64,
    /// The delay after the end of the client's previous operation.
    pub after: Duration,
    /// The operation.
    pub operation: O,
}

/// The complete input of a play.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script<O> {
    /// The seed for all choices that the script leaves open.
    pub seed: u64,
    /// The check that this script fails, or failed before a bug was fixed.
    pub check: Option<String>,
    /// How the stage is set up.
    pub config: StageConfig,
    /// The client operations. Those of one client are in execution order.
    pub lines: Vec<Line<O>>,
    /// The faults, sorted by time. All are in the first phase.
    pub faults: Vec<TimedFault>,
}

/// Options for generating a random script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrawOptions {
    /// The number of servers; `None` draws 3 to 5.
    pub servers: Option<u64>,
    /// The maximum number of clients.
    pub clients_max: u64,
    /// The maximum number of operations per client.
    pub operations_max: u64,
    /// The allowed faults.
    pub faults: FaultChoice,
}

impl Default for DrawOptions {
    fn default() -> Self {
        let faults = FaultChoice::default();
        Self { servers: None, clients_max: 4, operations_max: 20, faults }
    }
}

/// Fault kinds that are not supported for user-defined systems, because they need members, a leader
/// or a known file layout.
const UNSUPPORTED_KINDS: [FaultKind; 17] = [
    FaultKind::Rot,
    FaultKind::ColdRot,
    FaultKind::Misdirect,
    FaultKind::LostWrite,
    FaultKind::Misread,
    FaultKind::TruncateJournal,
    FaultKind::Members,
    FaultKind::Regrow,
    FaultKind::Transfer,
    FaultKind::Replace,
    FaultKind::Wipe,
    FaultKind::Stop,
    FaultKind::Usurp,
    FaultKind::StaleLeader,
    FaultKind::Rolling,
    FaultKind::Upgrade,
    FaultKind::Coordinator,
];

impl<O> Script<O> {
    /// Generates the script for a seed.
    #[must_use]
    pub fn draw<S: System<Operation = O>>(system: &S, seed: u64, options: DrawOptions) -> Self {
        let root = Prng::new(seed).fork("stage");
        let mut prng = root.fork("sizes");
        let servers = options.servers.unwrap_or_else(|| prng.between(3, 5));
        let kinds = options.faults.draw(&mut root.fork("kinds"));
        let kinds = UNSUPPORTED_KINDS.into_iter().fold(kinds, FaultKinds::without);
        let millis = Duration::from_millis;
        let config = StageConfig {
            servers,
            faults_until: prng.duration(millis(500), millis(5_000)),
            free_disks: prng.chance(1, 4),
            network: NetworkConfig::draw(&mut root.fork("network"), kinds),
        };
        let mut lines = Vec::new();
        for client in 1..=prng.between(1, options.clients_max.clamp(1, CLIENT_MAX)) {
            let mut prng = root.fork(&format!("client {client}"));
            for number in 1..=prng.between(1, options.operations_max.max(1)) {
                let after = prng.duration(millis(1), millis(50));
                let operation = system.draw(client, number, &mut prng);
                lines.push(Line { client, after, operation });
            }
        }
        let run = RunConfig {
            faults_from: Instant::ZERO,
            faults_until: Instant::ZERO + config.faults_until,
            fault_interval_mean: prng.one_of(&[millis(50), millis(200), millis(800)]),
            repair_after_max: prng.duration(millis(10), millis(2_000)),
            kinds,
            leave_broken: true,
            ..RunConfig::calm(servers)
        };
        let mut faults = Plan::draw_faults(&run, &root.fork("faults"));
        faults.retain(|timed| check_supported(&timed.fault).is_ok());
        Self { seed, check: None, config, lines, faults }
    }
}

fn check_supported(fault: &Fault) -> Result<(), String> {
    let is_unsupported = match fault {
        Fault::Rot { .. }
        | Fault::ColdRot { .. }
        | Fault::TruncateJournal { .. }
        | Fault::BadSector { .. }
        | Fault::Change(_)
        | Fault::Transfer(_)
        | Fault::Replace(_)
        | Fault::Wipe(_)
        | Fault::Unmount(_)
        | Fault::Remount(_)
        | Fault::ClientCrash { .. }
        | Fault::ClientPause { .. }
        | Fault::Coordinator(_)
        | Fault::Stop(_)
        | Fault::Sleep(_)
        | Fault::Hang(_)
        | Fault::Unhang(_)
        | Fault::Install { .. } => true,
        _ => fault.target() == Some(Target::Leader),
    };
    if is_unsupported {
        Err(format!(
            "a stage does not support membership, leader, corruption, disk hang or client \
             process faults: {fault}"
        ))
    } else {
        Ok(())
    }
}

impl<O: fmt::Display> fmt::Display for Script<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(check) = &self.check {
            writeln!(f, "check {check}")?;
        }
        writeln!(f, "seed {}", self.seed)?;
        for (name, word, _) in self.config.changes() {
            writeln!(f, "set {name} {word}")?;
        }
        for Line { client, after, operation } in &self.lines {
            writeln!(f, "client {client} after {} {operation}", seconds(*after))?;
        }
        self.faults.iter().try_for_each(|timed| writeln!(f, "{timed}"))
    }
}

impl<O: FromStr<Err: fmt::Display>> FromStr for Script<O> {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let config = StageConfig::plain();
        let mut script =
            Self { seed: 0, check: None, config, lines: Vec::new(), faults: Vec::new() };
        // Read the settings first: faults must fall within the first phase, whose length is a
        // setting.
        read_lines(text, |statement| match statement.split_whitespace().next() {
            Some("seed" | "check" | "set") => script.read_header(statement),
            _ => Ok(()),
        })?;
        let mut clients: BTreeMap<u64, Vec<Line<O>>> = BTreeMap::new();
        read_lines(text, |statement| match statement.split_whitespace().next() {
            Some("seed" | "check" | "set") => Ok(()),
            Some("client") => {
                let line = read_line(statement)?;
                clients.entry(line.client).or_default().push(line);
                Ok(())
            }
            _ => {
                let timed: TimedFault = statement.parse()?;
                check_supported(&timed.fault)?;
                if Instant::ZERO + script.config.faults_until <= timed.at {
                    let end = seconds(script.config.faults_until);
                    return Err(format!("the first phase ends at {end}"));
                }
                script.faults.push(timed);
                Ok(())
            }
        })?;
        script.lines = clients.into_values().flatten().collect();
        script.faults.sort_by_key(|timed| timed.at);
        Ok(script)
    }
}

impl<O> Script<O> {
    fn read_header(&mut self, statement: &str) -> Result<(), String> {
        let words: Vec<&str> = statement.split_whitespace().collect();
        match words[..] {
            ["seed", word] => {
                self.seed = word.parse().map_err(|_| format!("not a seed: {word}"))?
            }
            ["check", word] => self.check = Some(word.to_owned()),
            ["set", name, word] => self.config.set(name, word)?,
            _ => return Err(header_error("wrong number of words", &words)),
        }
        Ok(())
    }
}

/// Parses a line of the form `client NUMBER after TIME OPERATION`.
fn read_line<O: FromStr<Err: fmt::Display>>(statement: &str) -> Result<Line<O>, String> {
    let wrong = || "write client NUMBER after TIME OPERATION".to_owned();
    let words: Vec<&str> = statement.splitn(5, ' ').collect();
    let [_, client, after_word, time, rest] = words[..] else { return Err(wrong()) };
    let client = client.parse().map_err(|_| format!("not a client: {client}"))?;
    if after_word != "after" || client > CLIENT_MAX {
        return Err(wrong());
    }
    let after = Duration::from_nanos(parse_time(time)?);
    let operation = rest.trim().parse().map_err(|error: O::Err| format!("{error}: {rest}"))?;
    Ok(Line { client, after, operation })
}
