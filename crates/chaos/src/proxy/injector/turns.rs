//! Runs the long faults one at a time, and only after clients have recovered from other faults.
//!
//! Overlapping faults hide mistakes. For example, a client that lists its keys after a cut-off also
//! sees the change that its watch had skipped before.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::Injector;
use crate::{
    findings::RECOVERY_TIME,
    plan::requests::{Effect, RequestFault},
    proxy::{recorder::Recorder, schedule::Due},
};

/// The interval between attempts to start, and the delay of the first. It skips short waits for a
/// mutex or an event.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(700);

/// The time since the last fault after which a long one may start.
const QUIET_TIME: Duration = RECOVERY_TIME.saturating_add(Duration::from_millis(500));

/// Maximum number of requests whose faults wait for their turn.
const WAITING_COUNT_MAX: usize = 256;

/// A fault that lasts for several seconds after the request that triggers it.
pub(super) trait LongFault: Send + Sync + 'static {
    fn is_effect(effect: &Effect) -> bool;

    /// Whether the fault would still test something.
    fn applies(&self, recorder: &Recorder) -> bool;

    fn run(
        &self,
        injector: &Arc<Injector>,
        fault: &RequestFault,
    ) -> impl Future<Output = ()> + Send;
}

impl Injector {
    /// If `long` is due, runs it in the background once its turn has come.
    pub(super) fn enqueue<F: LongFault>(self: &Arc<Self>, due: &Due, long: F) {
        if !self.is_due(due, F::is_effect) {
            return;
        }
        let injector = Arc::clone(self);
        let due = due.clone();
        self.tasks.spawn(async move {
            sleep(ATTEMPT_INTERVAL).await;
            if injector.gates.borrow().long_fault_count >= WAITING_COUNT_MAX {
                return;
            }
            injector.gates.send_modify(|gates| gates.long_fault_count += 1);
            injector.run_in_turn(&due, &long).await;
            injector.gates.send_modify(|gates| gates.long_fault_count -= 1);
        });
    }

    async fn run_in_turn<F: LongFault>(self: &Arc<Self>, due: &Due, long: &F) {
        while self.is_due(due, F::is_effect) && self.record(|recorder, _| long.applies(recorder)) {
            let is_quiet = self
                .last_fault_end()
                .is_none_or(|end| self.cluster.timeline().now().saturating_sub(end) >= QUIET_TIME);
            if is_quiet
                && let Ok(_turn) = self.turn.try_lock()
                && let Some(fault) = self.take(due, F::is_effect)
            {
                return long.run(self, &fault).await;
            }
            sleep(ATTEMPT_INTERVAL).await;
        }
    }
}
