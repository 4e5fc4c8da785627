//! The faults that make the result of a read outdated by the time that its client uses it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use super::Injector;
use crate::{
    findings::{
        keys::{KeyRange, quoted},
        log::Sender,
    },
    plan::requests::Effect,
    proxy::schedule::Due,
};

/// The number of other writes that a delayed write-back waits for. After several, it sets a counter
/// back, which distinguishes the counter from a clock.
const RIVAL_WRITE_COUNT: usize = 3;

/// The longest wait for each of those writes after the first.
const RIVAL_INTERVAL_MAX: Duration = Duration::from_millis(600);

/// Marks a key whose write-back is delayed, until it is dropped.
struct ContestedKey<'a>(&'a Injector, Bytes);

impl Drop for ContestedKey<'_> {
    fn drop(&mut self) {
        self.0.gates.send_if_modified(|gates| gates.contested_keys.remove(&self.1));
    }
}

impl Injector {
    /// If an `await-change` fault is due for the call at `index`, delays that write-back until
    /// other clients have written its key.
    pub(in crate::proxy) async fn hold_write_back(&self, due: &Due, sender: Sender, index: usize) {
        let Some(write_back) = self.record(|it, _| it.write_back(index).cloned()) else { return };
        let key = write_back.key;
        // If the rivals were delayed too, they would all wait for each other.
        if !self.gates.send_if_modified(|gates| gates.contested_keys.insert(key.clone())) {
            return;
        }
        let _contested = ContestedKey(self, key.clone());
        let Some(fault) = self.take(due, |it| matches!(it, Effect::AwaitChange(_))) else { return };
        let Effect::AwaitChange(limit) = fault.effect else { return };
        self.report(&fault, &format!("waits for another write of {}", quoted(&key)));
        self.record(|recorder, _| recorder.write_back(index).map(|it| it.is_delayed = true));
        let _delay = self.delay(Some(sender.process));
        let rival_writes = async {
            let mut revision = write_back.read_revision;
            for count in 0..RIVAL_WRITE_COUNT {
                let wait = if count == 0 { limit } else { RIVAL_INTERVAL_MAX };
                let next =
                    self.wait_for(wait, |it| it.change_after(revision, |other| other == key));
                let Some(changed) = next.await else { return };
                revision = changed;
            }
        };
        timeout(limit, rival_writes).await.ok();
    }

    /// Whether serializable reads are stale for now. A due `stale TIME` fault starts that period
    /// if a read of `range` at `revision` would miss a change.
    pub(in crate::proxy) async fn is_lagging(
        self: &Arc<Self>,
        due: &Due,
        range: &KeyRange,
        revision: i64,
    ) -> bool {
        let is_effect: fn(&Effect) -> bool = |it| matches!(it, Effect::StaleFor(_));
        if self.gates.borrow().lag_count > 0 {
            return true;
        }
        let (newest, is_blind) = self.record(|it, _| (it.revision_seen(), it.log.is_blind));
        if is_blind || !self.is_due(due, is_effect) {
            return false;
        }
        self.catch_up(newest).await;
        let missed = self.record(|it, _| it.change_after(revision, |key| range.contains(key)));
        let Some(fault) = missed.and_then(|_| self.take(due, is_effect)) else { return false };
        let Effect::StaleFor(time) = fault.effect else { return false };
        self.report(&fault, &format!("serializable reads lag, starting with {range}"));
        self.gates.send_modify(|gates| gates.lag_count += 1);
        let injector = Arc::clone(self);
        self.tasks.spawn(async move {
            let _delay = injector.delay(None);
            sleep(time).await;
            injector.gates.send_modify(|gates| gates.lag_count -= 1);
        });
        true
    }
}
