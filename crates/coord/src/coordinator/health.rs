//! Failure detection.

use std::time::Duration;

use kvraft_base::{Instant, majority};

use super::{Coordinator, Event, Output};

/// The time for which a disconnected server may reconnect before it is considered dead.
const RECONNECT_GRACE: Duration = Duration::from_millis(20);

impl Coordinator {
    pub(super) fn check_health(&mut self, now: Instant, out: &mut Vec<Output>) {
        let view = self.view();
        let failed: Vec<u64> = view.into_iter().filter(|id| self.is_overdue(now, *id)).collect();
        for id in &failed {
            let server = self.servers.get_mut(id).expect("the view has only known servers");
            server.is_alive = false;
            server.has_failed = true;
            self.is_view_stale = true;
            out.push(Output::Event(Event::ServerFailed(*id)));
        }
        if std::mem::take(&mut self.is_view_stale) {
            out.push(Output::Event(Event::ClusterView(self.view())));
            if !failed.is_empty() && !self.has_quorum() {
                out.push(Output::Event(Event::QuorumUnavailable));
            }
        }
    }

    fn is_overdue(&self, now: Instant, id: u64) -> bool {
        let server = &self.servers[&id];
        let timeout = self.report_interval_of(id).saturating_mul(self.settings.lost_msgs_thresh);
        let wait = if server.link.is_some() { timeout } else { RECONNECT_GRACE.min(timeout) };
        now.since(server.last_contact) > wait
    }

    /// The ids of the voters, as reported by the live server with the most up-to-date log. Any
    /// other server is a learner or was removed. If that report lists no voters, all servers count.
    pub(super) fn voters(&self) -> Vec<u64> {
        let living = self.servers.values().filter(|server| server.is_alive);
        let newest = living.map(|server| &server.report).max_by_key(|report| report.last);
        let voters = newest.map(|report| report.voters.clone()).filter(|ids| !ids.is_empty());
        voters.unwrap_or_else(|| self.servers.keys().copied().collect())
    }

    /// Whether enough voters are alive to elect a leader.
    pub(super) fn has_quorum(&self) -> bool {
        let voters = self.voters();
        let view = self.view();
        majority(voters.len()) <= voters.iter().filter(|id| view.contains(id)).count()
    }

    /// The interval between a server's reports: its own heartbeat interval, if that is longer than
    /// the coordinator expects.
    pub(super) fn report_interval_of(&self, id: u64) -> Duration {
        let server = self.servers.get(&id);
        let requested = server.map_or(0, |server| server.hello.report_interval_ms);
        self.settings.report_interval.max(Duration::from_millis(requested))
    }
}
