//! The processes of the program, and which of them act as one client.
//!
//! A process is normally a client of its own, whichever connections it uses. A command line tool
//! such as `etcdctl` instead acts for the script that started it.

use std::{collections::BTreeSet, time::Duration};

/// The number of recent processes among which a new one may replace one that has exited.
const VACANCY_SEARCH_COUNT_MAX: usize = 1000;

/// A subshell that exits sooner only evaluates an expression.
const WORKER_TIME_MIN: Duration = Duration::from_secs(2);

/// An index into [`Processes`]. The default stands for all senders that could not be identified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProcessId(usize);

/// The relation between a process and the client for which it sends requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// A client of its own.
    #[default]
    Program,
    /// A command that sends requests for its caller, or that only wraps another command.
    Tool,
    /// A fork of a shell that runs a part of the same script.
    Subshell,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    pub(crate) name: String,
    pub(crate) role: Role,
    /// `None` for the command itself.
    pub(crate) parent: Option<ProcessId>,
    /// The time at which the process or one of its descendants first connected.
    pub(crate) seen_at: Duration,
    pub(crate) exited_at: Option<Duration>,
    /// The first of the processes that this one replaces: earlier runs of the same command.
    pub(crate) first_run: Option<ProcessId>,
}

/// The processes that have connected, and their ancestors. Parents precede their children.
#[derive(Clone, Debug)]
pub(crate) struct Processes(Vec<Process>);

impl Default for Processes {
    fn default() -> Self {
        Self(vec![Process::default()])
    }
}

impl Processes {
    pub(crate) fn add(&mut self, process: Process) -> ProcessId {
        let first_run = (process.role == Role::Program).then(|| self.vacancy(&process)).flatten();
        self.0.push(Process { first_run, ..process });
        ProcessId(self.0.len() - 1)
    }

    /// Finds a command of the same name and caller as `new`, whose last run has exited.
    fn vacancy(&self, new: &Process) -> Option<ProcessId> {
        let caller = |it: &Process| self.lineage(it.parent?).find(|id| !self.is_tool(*id));
        let recent = self.0.iter().enumerate().rev().take(VACANCY_SEARCH_COUNT_MAX);
        let mut seen = BTreeSet::new();
        recent.filter(|(_, it)| it.role == Role::Program).find_map(|(index, it)| {
            let first = it.first_run.unwrap_or(ProcessId(index));
            let is_vacant = seen.insert(first) && it.exited_at.is_some();
            (is_vacant && it.name == new.name && caller(it) == caller(new)).then_some(first)
        })
    }

    /// Identifies the client of `id` across restarts.
    pub(crate) fn instance(&self, id: ProcessId) -> ProcessId {
        let owner = self.owner(id);
        self.get(owner).first_run.unwrap_or(owner)
    }

    pub(crate) fn get(&self, id: ProcessId) -> &Process {
        &self.0[id.0]
    }

    pub(crate) fn get_mut(&mut self, id: ProcessId) -> &mut Process {
        &mut self.0[id.0]
    }

    /// The name of the client that `id` acts for. Reports and pages both use it.
    pub(crate) fn client_label(&self, id: ProcessId) -> String {
        self.process_label(self.worker(id))
    }

    /// The name of the client, followed by that of the process if they differ.
    pub(crate) fn label(&self, id: ProcessId) -> String {
        let client = self.client_label(id);
        if self.worker(id) == id {
            return client;
        }
        format!("{client} (process {})", self.process_label(id))
    }

    fn process_label(&self, id: ProcessId) -> String {
        match self.get(id) {
            Process { pid: 0, .. } => "unknown process".to_owned(),
            Process { pid, name, .. } => format!("{}[{pid}]", name.escape_debug()),
        }
    }

    /// The process and its ancestors, nearest first.
    fn lineage(&self, id: ProcessId) -> impl Iterator<Item = ProcessId> {
        std::iter::successors(Some(id), |id| self.get(*id).parent)
    }

    pub(crate) fn descends_from(&self, id: ProcessId, ancestor: ProcessId) -> bool {
        self.lineage(id).any(|it| it == ancestor)
    }

    fn is_tool(&self, id: ProcessId) -> bool {
        self.get(id).role == Role::Tool
    }

    /// The process that knows the responses to `id` at `time`. A tool's output passes to its
    /// nearest ancestor that still runs, as it does in `$(etcdctl get key | jq .)`.
    fn principal(&self, id: ProcessId, time: Duration) -> ProcessId {
        let is_running = |id: ProcessId| self.get(id).exited_at.is_none_or(|at| at > time);
        let caller = || self.lineage(id).find(|it| !self.is_tool(*it) && is_running(*it));
        self.is_tool(id).then(caller).flatten().unwrap_or(id)
    }

    /// Whether one of the processes can know what the other one has sent and received.
    pub(crate) fn is_same_client(&self, first: ProcessId, second: ProcessId) -> bool {
        let time = self.get(first).seen_at.max(self.get(second).seen_at);
        let acts_for = |tool, other| {
            self.is_tool(tool) && self.descends_from(tool, self.principal(other, time))
        };
        first == second || acts_for(first, second) || acts_for(second, first)
    }

    /// The process whose exit ends the client: for a tool or subshell, the script that contains it.
    pub(crate) fn owner(&self, id: ProcessId) -> ProcessId {
        let is_owner = |it: &ProcessId| self.get(*it).role == Role::Program;
        self.lineage(id).find(is_owner).or_else(|| self.lineage(id).last()).unwrap_or(id)
    }

    /// The worker that reports show `id` under: its outermost long-running subshell, if any.
    pub(crate) fn worker(&self, id: ProcessId) -> ProcessId {
        let is_lasting =
            |it: &Process| it.exited_at.is_none_or(|at| at > it.seen_at + WORKER_TIME_MIN);
        let helpers = self.lineage(id).take_while(|it| self.get(*it).role != Role::Program);
        let subshells = helpers.filter(|it| self.get(*it).role == Role::Subshell);
        subshells.filter(|it| is_lasting(self.get(*it))).last().unwrap_or_else(|| self.instance(id))
    }

    /// The nearest process from which all identified ones of `ids` descend.
    pub(crate) fn common_ancestor(
        &self,
        ids: impl Iterator<Item = ProcessId> + Clone,
    ) -> Option<ProcessId> {
        let ids = ids.filter(|id| *id != ProcessId::default());
        let mut candidates = self.lineage(ids.clone().next()?);
        candidates.find(|ancestor| ids.clone().all(|id| self.descends_from(id, *ancestor)))
    }
}
