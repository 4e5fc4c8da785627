//! Identifies the process that opened a connection, and notices when processes exit.

use std::collections::BTreeMap;

use super::injector::Injector;
use crate::{
    findings::clients::{Process, ProcessId},
    host::ProcessStatus,
};

/// Maximum number of ancestors that are recorded for a process.
const ANCESTOR_COUNT_MAX: usize = 32;

/// The recorded processes that are still running, with their start times. All methods block.
#[derive(Debug, Default)]
pub(super) struct Senders(BTreeMap<u32, (ProcessId, u64)>);

impl Senders {
    /// Records the exits since the last call.
    pub(super) fn reap(&mut self, injector: &Injector) {
        self.0.retain(|pid, (id, start_time)| {
            let is_running =
                injector.processes().status(*pid).is_some_and(|it| it.start_time == *start_time);
            if !is_running {
                injector.record(|recorder, now| recorder.exit(now, *id));
            }
            is_running
        });
    }

    /// Finds the process that has `socket` open, and records it with its ancestors.
    pub(super) fn identify(&mut self, injector: &Injector, socket: u32) -> Option<ProcessId> {
        // Exits must be recorded before the processes that started after them.
        self.reap(injector);
        let is_owner = |pid: &u32| injector.processes().has_socket(*pid, socket);
        let known = self.0.keys().rev().copied().find(is_owner);
        let pid =
            known.or_else(|| injector.processes().newest_first().into_iter().find(is_owner))?;
        self.register(injector, pid, ANCESTOR_COUNT_MAX)
    }

    fn register(&mut self, injector: &Injector, pid: u32, depth: usize) -> Option<ProcessId> {
        let status = injector.processes().status(pid)?;
        if let Some((id, _)) = self.0.get(&pid) {
            // The name changes when a process executes another program.
            injector.record(|recorder, _| recorder.rename(*id, status.name));
            return Some(*id);
        }
        let role = injector.processes().role(pid, &status);
        let ProcessStatus { name, parent, start_time } = status;
        let is_root = parent <= 1 || parent == std::process::id() || depth == 0;
        let parent = (!is_root).then(|| self.register(injector, parent, depth - 1)).flatten();
        let process = Process { pid, name, role, parent, ..Process::default() };
        let id = injector.record(|recorder, now| recorder.add_process(now, process))?;
        self.0.insert(pid, (id, start_time));
        Some(id)
    }
}
