//! The faults that kill and pause the sender of a request. They exist only in virtual time.

use std::{future::pending, sync::Arc, time::Duration};

use tokio::time::sleep;

use super::Injector;
use crate::{
    findings::clients::ProcessId,
    host::Kernel,
    plan::requests::{Effect, RequestFault},
    proxy::schedule::Due,
};

impl Injector {
    /// Injects a due fault into `process`. Never returns if the request is lost with its sender.
    pub(super) async fn disturb_program(
        self: &Arc<Self>,
        due: &Due,
        process: ProcessId,
        request: &str,
    ) {
        if !self.is_due(due, Effect::targets_program) || self.paused.lock().contains(&process) {
            return;
        }
        let Some(pid) = self.running_pid(process) else { return };
        let Some(fault) = self.take(due, Effect::targets_program) else { return };
        let name = self.recorder.lock().log.processes.label(process);
        match fault.effect {
            Effect::KillProgram(Duration::ZERO) => {
                self.kill(&fault, process, &format!("kills {name} before {request}"));
                pending().await
            }
            Effect::KillProgram(time) => {
                self.kill_after(time, fault, process, format!("kills {name} after {request}"));
            }
            Effect::PauseProgram(time) => {
                self.report(&fault, &format!("pauses {name} during {request}"));
                self.pause(time, process, pid);
            }
            _ => {}
        }
    }

    fn kernel(&self) -> &dyn Kernel {
        self.cluster.host().kernel().expect("a host without a kernel rejects the plan")
    }

    /// Returns `None` if the process has exited, or was not identified.
    fn running_pid(&self, process: ProcessId) -> Option<u32> {
        let pid = self.recorder.lock().log.processes.get(process).pid;
        let is_running = pid != 0 && self.processes().status(pid).is_some();
        is_running.then_some(pid)
    }

    fn kill(&self, fault: &RequestFault, process: ProcessId, detail: &str) {
        if let Some(pid) = self.running_pid(process) {
            self.report(fault, detail);
            self.kernel().kill(pid);
        }
    }

    fn kill_after(
        self: &Arc<Self>,
        time: Duration,
        fault: RequestFault,
        process: ProcessId,
        detail: String,
    ) {
        self.gates.send_modify(|gates| gates.pending_kill_count += 1);
        let injector = Arc::clone(self);
        self.tasks.spawn(async move {
            sleep(time).await;
            injector.kill(&fault, process, &detail);
            injector.gates.send_modify(|gates| gates.pending_kill_count -= 1);
        });
    }

    fn pause(self: &Arc<Self>, time: Duration, process: ProcessId, pid: u32) {
        self.paused.lock().insert(process);
        self.kernel().set_paused(pid, true);
        let injector = Arc::clone(self);
        self.tasks.spawn(async move {
            let _delay = injector.delay(Some(process));
            sleep(time).await;
            injector.kernel().set_paused(pid, false);
            injector.paused.lock().remove(&process);
        });
    }
}
