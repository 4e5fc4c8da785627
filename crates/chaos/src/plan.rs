//! The faults of a run, in the simulator's plan syntax.
//!
//! Invariants:
//! - a plan round-trips through its text form;
//! - timed faults are sorted, lie within the plan's duration, and name only servers that exist.

#[cfg(test)]
mod tests;

mod draw;
mod program;
pub(crate) mod requests;

use std::{collections::BTreeSet, fmt, str::FromStr, time::Duration};

use kvraft_base::{Instant, MemberId, Prng, units::parse_exact_nanos};
use kvraft_sim::{
    Endpoint, Fault, FaultKind, MemberChoice, Partition, PlanError, RunConfig, Target, TimedFault,
};

use self::{
    draw::KINDS,
    requests::{RequestFault, RequestOptions},
};
use crate::encoding::nanos;

/// The endpoint that stands for all clients.
pub(crate) const CLIENTS: Endpoint = Endpoint::Client(1);

/// The largest cluster.
pub const SERVER_COUNT_MAX: u64 = 7;
/// The default duration of the timed faults.
pub const DURATION_DEFAULT: Duration = Duration::from_secs(5);
/// The longest duration. It bounds the history of the built-in test.
pub const DURATION_MAX: Duration = Duration::from_secs(600);

/// The time between the last fault and the final repair, where a plan does not set its duration.
pub(crate) const LAST_FAULT_TIME: Duration = Duration::from_secs(1);

/// The names of the cluster faults, and the simulator's kinds that each selects.
const CLUSTER_KINDS: [(&str, &[FaultKind]); 6] = [
    ("kill", &[FaultKind::Kill, FaultKind::Crash, FaultKind::Power]),
    ("pause", &[FaultKind::Pause]),
    ("disconnect", &[FaultKind::Disconnect, FaultKind::ClientCut]),
    ("partition", &[FaultKind::Partition, FaultKind::Block]),
    ("delay", &[FaultKind::Lag, FaultKind::Clog]),
    ("transfer", &[FaultKind::Transfer]),
];

/// The kinds of faults that a seed may draw, written as a comma-separated list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultSelection(BTreeSet<&'static str>);

impl FaultSelection {
    /// Whether no fault is selected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the fault with this name is selected.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains(name)
    }

    /// Parses a list for a run in virtual time, which may also name faults of the user's program.
    ///
    /// # Errors
    /// If a name is unknown.
    pub fn parse_with_program_faults(text: &str) -> Result<Self, String> {
        let mut names = BTreeSet::new();
        for word in text.split(',') {
            match word {
                "program" => names.extend([program::KILL, program::PAUSE]),
                program::KILL => names.extend([program::KILL]),
                program::PAUSE => names.extend([program::PAUSE]),
                _ => {
                    let extend = |error| format!("{error},program,kill-program,pause-program");
                    names.extend(word.parse::<Self>().map_err(extend)?.0);
                }
            }
        }
        Ok(Self(names))
    }
}

impl Default for FaultSelection {
    /// Selects all faults of the cluster and of requests.
    fn default() -> Self {
        Self(CLUSTER_KINDS.iter().map(|(name, _)| name).chain(KINDS).copied().collect())
    }
}

impl FromStr for FaultSelection {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = Self::default();
        let mut names = BTreeSet::new();
        for word in text.split(',') {
            match word {
                "none" => {}
                "all" => names.extend(&all.0),
                "cluster" => names.extend(CLUSTER_KINDS.map(|(name, _)| name)),
                "requests" => names.extend(KINDS),
                _ => names.extend([*all.0.get(word).ok_or_else(|| {
                    format!(
                        "no such fault; expected none, all, cluster, requests, or some of {all}"
                    )
                })?]),
            }
        }
        Ok(Self(names))
    }
}

impl fmt::Display for FaultSelection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.0.iter().copied().collect();
        f.write_str(&if names.is_empty() { "none".to_owned() } else { names.join(",") })
    }
}

/// The cluster and the faults of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The random seed for the clients of the built-in test.
    pub seed: u64,
    /// The number of servers.
    pub server_count: u64,
    /// The time at which all cluster faults are repaired, and the built-in clients stop.
    pub duration: Duration,
    /// The cluster faults. Time 0 is the first request.
    pub faults: Vec<TimedFault>,
    /// The faults that requests of a user's command trigger.
    pub requests: Vec<RequestFault>,
}

impl Plan {
    /// Generates a random plan from `seed`. `command` holds the options of a user's command, and is
    /// `None` for the built-in test, which has no request faults and more cluster faults.
    #[must_use]
    pub fn draw(
        seed: u64,
        server_count: u64,
        duration: Duration,
        selection: &FaultSelection,
        command: Option<&RequestOptions>,
    ) -> Self {
        let prng = Prng::new(seed);
        let selected = CLUSTER_KINDS.iter().filter(|(name, _)| selection.0.contains(name));
        let kinds: Vec<FaultKind> = selected.flat_map(|(_, kinds)| *kinds).copied().collect();
        // `fault_interval_mean` applies to each kind of fault separately, so multiply it by the
        // number of kinds to keep the total fault rate constant.
        let interval = Duration::from_millis(if command.is_some() { 600 } else { 200 });
        let config = RunConfig {
            client_count: 1,
            faults_from: Instant(0),
            faults_until: Instant(nanos(duration)),
            fault_interval_mean: interval * u32::try_from(kinds.len()).unwrap_or(1),
            repair_after_max: Duration::from_millis(1500),
            kinds: kinds.into_iter().collect(),
            leave_broken: true,
            ..RunConfig::calm(server_count)
        };
        let mut faults = kvraft_sim::Plan::draw_faults(&config, &prng);
        faults.iter_mut().for_each(round_to_milliseconds);
        let kinds: Vec<_> = KINDS.iter().copied().filter(|it| selection.0.contains(it)).collect();
        let draw = |options| draw::draw(seed, &prng.fork("requests"), &kinds, options);
        let (mut requests, needs_healthy_cluster) = command.map(draw).unwrap_or_default();
        if needs_healthy_cluster {
            faults.clear();
        }
        // A restart hides most mistakes, so a probe that runs alone gets no program faults.
        if command.is_some() && !needs_healthy_cluster {
            requests.extend(program::draw(seed, &prng, selection));
        }
        Self { seed, server_count, duration, faults, requests }
    }

    /// The number of faults and repairs.
    #[must_use]
    pub fn fault_count(&self) -> usize {
        self.faults.len() + self.requests.len()
    }

    /// The total length of the program's pauses, which do not count against its timeout.
    pub(crate) fn program_pause_time(&self) -> Duration {
        let pauses = self.requests.iter().filter_map(|fault| match fault.effect {
            requests::Effect::PauseProgram(time) => Some(time),
            _ => None,
        });
        pauses.fold(Duration::ZERO, Duration::saturating_add)
    }

    /// The minimum plan duration that leaves the last timed fault time to take effect.
    pub(crate) fn duration_needed(&self) -> Duration {
        Duration::from_nanos(self.faults.last().map_or(0, |last| last.at.0)) + LAST_FAULT_TIME
    }

    fn read_header(&mut self, words: &[&str]) -> Result<(), String> {
        match *words {
            ["seed", seed] => self.seed = seed.parse().map_err(|_| "not a seed")?,
            ["set", "servers", count] => {
                let count = count.parse().ok().filter(|it| (1..=SERVER_COUNT_MAX).contains(it));
                self.server_count = count.ok_or("a cluster has 1 to 7 servers")?;
            }
            ["set", "first-phase", time] => {
                let time =
                    parse_time(time).ok().filter(|time| !time.is_zero() && *time <= DURATION_MAX);
                self.duration = time.ok_or("not a time such as 5s, of at most 10m")?;
            }
            _ => {
                return Err("real processes do not support this line\nexpected: seed N\n      \
                    or: set servers N\n      or: set first-phase TIME\n      \
                    or: at TIME FAULT\n      or: on REQUEST FAULT"
                    .to_owned());
            }
        }
        Ok(())
    }

    fn read_request(&mut self, statement: &str) -> Result<(), String> {
        let fault: RequestFault = statement.parse()?;
        let servers: Vec<_> = (1..=self.server_count).collect();
        fault.cluster_fault().map_or(Ok(()), |it| check_servers(it, &servers))?;
        self.requests.push(fault);
        Ok(())
    }

    fn read_timed(&mut self, statement: &str) -> Result<(), String> {
        let timed: TimedFault = statement.parse()?;
        check_fault(&timed.fault)?;
        check_servers(&timed.fault, &(1..=self.server_count).collect::<Vec<_>>())?;
        let end = if self.duration.is_zero() { DURATION_MAX } else { self.duration };
        if timed.at.0 > nanos(end) {
            return Err(format!("the first phase ends at {end:?}"));
        }
        self.faults.push(timed);
        Ok(())
    }
}

fn round_to_milliseconds(timed: &mut TimedFault) {
    let round = |nanos: u64| nanos - nanos % 1_000_000;
    timed.at.0 = round(timed.at.0);
    if let Fault::Lag { mean: time, .. } | Fault::Clog { lasts: time, .. } = &mut timed.fault {
        *time = Duration::from_nanos(round(nanos(*time)));
    }
}

impl FromStr for Plan {
    type Err = PlanError;

    fn from_str(text: &str) -> Result<Self, PlanError> {
        let faults = Vec::new();
        let requests = Vec::new();
        let mut plan =
            Self { seed: 0, server_count: 3, duration: Duration::ZERO, faults, requests };
        // Read the headers first, because faults are validated against them.
        for is_header_pass in [true, false] {
            for (line_number, line) in (1..).zip(text.lines()) {
                let words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
                let words: Vec<&str> = words.collect();
                let read = match (words.first().copied(), is_header_pass) {
                    (Some("at"), false) => plan.read_timed(&words.join(" ")),
                    (Some("on"), false) => plan.read_request(&words.join(" ")),
                    (None | Some("at" | "on"), _) | (_, false) => Ok(()),
                    (Some(_), true) => plan.read_header(&words),
                };
                read.map_err(|reason| PlanError { line_number, line: line.to_owned(), reason })?;
            }
        }
        plan.faults.sort_by_key(|timed| timed.at);
        if plan.duration.is_zero() {
            plan.duration = plan.duration_needed().clamp(DURATION_DEFAULT, DURATION_MAX);
        }
        Ok(plan)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}\nset servers {}", self.seed, self.server_count)?;
        writeln!(f, "set first-phase {:?}", self.duration)?;
        self.faults.iter().try_for_each(|timed| writeln!(f, "{timed}"))?;
        self.requests.iter().try_for_each(|fault| writeln!(f, "{fault}"))
    }
}

/// Parses a time such as `1.5s`.
pub(crate) fn parse_time(word: &str) -> Result<Duration, String> {
    parse_exact_nanos(word).map(Duration::from_nanos)
}

/// Checks that real processes support a fault.
pub(crate) fn check_fault(fault: &Fault) -> Result<(), String> {
    let is_other_client = |end: &Endpoint| !end.is_server() && *end != CLIENTS;
    if link_of(fault).iter().flatten().any(is_other_client) {
        return Err("c1 stands for all clients, and there is no other".to_owned());
    }
    let has_no_target = matches!(fault, Fault::Partition(_) | Fault::Heal | Fault::Transfer(_));
    if has_no_target || target_of(fault).is_some() || link_of(fault).is_some() {
        return Ok(());
    }
    Err("only the simulator has this fault; real processes support kill, crash, restart, pause, \
         resume, disconnect, reconnect, isolate, partition, block, unblock, clog, lag, throttle, \
         unthrottle, heal and transfer"
        .to_owned())
}

/// Checks that every server that `fault` names is in `servers`.
pub(crate) fn check_servers(fault: &Fault, servers: &[u64]) -> Result<(), String> {
    use Partition::{Bridge, Deaf, Isolate, Mute, OneWay, Split};
    let mut named: Vec<MemberId> = match fault {
        Fault::Partition(Split(side) | OneWay(side)) => side.clone(),
        Fault::Partition(Isolate(id) | Deaf(id) | Mute(id) | Bridge(id))
        | Fault::Transfer(Some(MemberChoice::Member(id))) => vec![*id],
        _ => Vec::new(),
    };
    if let Some(Target::Server(id)) = target_of(fault) {
        named.push(id);
    }
    for end in link_of(fault).into_iter().flatten() {
        if let Endpoint::Server(id) = end {
            named.push(id);
        }
    }
    match named.iter().find(|id| !servers.contains(&id.0)) {
        Some(id) => Err(format!("there is no server {}; the cluster has {}", id.0, list(servers))),
        None => Ok(()),
    }
}

/// The name that selects a cluster fault, or `None` for a repair.
pub(crate) fn kind_of(fault: &Fault) -> Option<&'static str> {
    Some(match fault {
        Fault::Kill(_) | Fault::Crash(_) => "kill",
        Fault::Pause(_) => "pause",
        Fault::Disconnect(_)
        | Fault::Block { from: CLIENTS, .. }
        | Fault::Block { to: CLIENTS, .. } => "disconnect",
        Fault::Partition(_) | Fault::Isolate(_) | Fault::Block { .. } => "partition",
        Fault::Lag { .. } | Fault::Clog { .. } | Fault::Throttle { .. } => "delay",
        Fault::Transfer(_) => "transfer",
        _ => return None,
    })
}

/// The target of a fault that real processes support.
pub(crate) fn target_of(fault: &Fault) -> Option<Target> {
    match *fault {
        Fault::Kill(target)
        | Fault::Crash(target)
        | Fault::Restart(target)
        | Fault::Pause(target)
        | Fault::Resume(target)
        | Fault::Disconnect(target)
        | Fault::Reconnect(target)
        | Fault::Isolate(target) => Some(target),
        _ => None,
    }
}

fn link_of(fault: &Fault) -> Option<[Endpoint; 2]> {
    match *fault {
        Fault::Block { from, to }
        | Fault::Unblock { from, to }
        | Fault::Clog { from, to, .. }
        | Fault::Lag { from, to, .. }
        | Fault::Throttle { from, to, .. }
        | Fault::Unthrottle { from, to } => Some([from, to]),
        _ => None,
    }
}

/// Formats server numbers as in a plan: `1,2`.
pub(crate) fn list(servers: &[u64]) -> String {
    servers.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}
