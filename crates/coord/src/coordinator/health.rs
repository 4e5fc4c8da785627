//! Failure detection, and election hints after a leader fails.

use std::{collections::BTreeSet, time::Duration};

use kvraft_base::{Instant, majority};

use super::{Coordinator, Event, Inquiry, LinkId, Output, Settings, entry};
use crate::message::{Report, ToServer};

/// The time for which a disconnected server may reconnect before it is considered dead.
const RECONNECT_GRACE: Duration = Duration::from_millis(20);

impl Coordinator {
    pub(super) fn check_health(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Settings { report_interval, lost_msgs_thresh, .. } = self.settings;
        let mut has_one_failed = false;
        for (id, server) in &mut self.servers {
            // A server reports at its own heartbeat interval, which may be longer than the
            // coordinator's `report_interval`.
            let requested_interval = Duration::from_millis(server.hello.report_interval_ms);
            let timeout = report_interval.max(requested_interval).saturating_mul(lost_msgs_thresh);
            let wait = if server.link.is_some() { timeout } else { RECONNECT_GRACE.min(timeout) };
            if server.is_alive && wait < now.since(server.last_contact) {
                server.is_alive = false;
                server.has_failed = true;
                self.is_view_stale = true;
                has_one_failed = true;
                out.push(Output::Event(Event::ServerFailed(*id)));
            }
        }
        if std::mem::take(&mut self.is_view_stale) {
            out.push(Output::Event(Event::ClusterView(self.view())));
            if has_one_failed && !self.has_quorum() {
                out.push(Output::Event(Event::QuorumUnavailable));
            }
        }
        self.hint(now, out);
    }

    /// The ids of the voters, as reported by the live server with the most up-to-date log. Any
    /// other server is a learner or was removed. If that report lists no voters, all servers count.
    fn voters(&self) -> Vec<u64> {
        let living = self.servers.values().filter(|server| server.is_alive);
        let newest = living.map(|server| &server.report).max_by_key(|report| report.last);
        let voters = newest.map(|report| report.voters.clone()).filter(|ids| !ids.is_empty());
        voters.unwrap_or_else(|| self.servers.keys().copied().collect())
    }

    /// Whether enough voters are alive to elect a leader.
    fn has_quorum(&self) -> bool {
        let voters = self.voters();
        let view = self.view();
        majority(voters.len()) <= voters.iter().filter(|id| view.contains(id)).count()
    }

    /// After a leader failure, asks the live servers for their last log positions, and sends hints
    /// to the most up-to-date one until there is a new leader.
    fn hint(&mut self, now: Instant, out: &mut Vec<Output>) {
        let Some((term, failed)) = self.leader else { return };
        if self.servers.get(&failed).is_some_and(|server| server.is_alive) {
            self.inquiry = None;
            return;
        }
        if !self.has_quorum() || self.is_inquiring(now, (term, failed), out) {
            return;
        }
        let pause = self.settings.report_interval / 2;
        if self.hinted_at.is_some_and(|at| now.since(at) < pause) {
            return;
        }
        let voters = self.voters();
        let candidates = self.connected_servers().filter(|(id, ..)| voters.contains(id));
        // The lowest id wins a tie.
        let best = candidates.max_by_key(|(id, _, report)| (report.last, std::cmp::Reverse(*id)));
        let Some((server, link, report)) = best else { return };
        if term < report.term && report.leader.is_some_and(|leader| leader != failed) {
            // No hint is needed: this server already follows a new leader, whose own report has not
            // arrived yet.
            return;
        }
        self.hinted_at = Some(now);
        let living = self.servers.iter().filter(|(_, server)| server.is_alive);
        let peers = living.map(|(id, server)| entry(*id, &server.hello)).collect();
        out.push(Output::Event(Event::Hinted { server, failed, term, peers }));
        out.push(Output::Server(link, ToServer::LeaderLost { leader: failed }));
    }

    /// Asks the live servers for their last log positions, unless already done, and returns whether
    /// responses are still awaited. After a quarter of the report interval, a server's last report
    /// replaces its missing response.
    fn is_inquiring(&mut self, now: Instant, about: (u64, u64), out: &mut Vec<Output>) -> bool {
        if self.inquiry.as_ref().is_none_or(|inquiry| inquiry.about != about) {
            let mut awaited = BTreeSet::new();
            for (id, link, _) in self.connected_servers() {
                awaited.insert(id);
                out.push(Output::Event(Event::LogStateAsked(id)));
                out.push(Output::Server(link, ToServer::GetLogState {}));
            }
            self.inquiry = Some(Inquiry { about, asked_at: now, awaited });
        }
        let inquiry = self.inquiry.as_ref().expect("`inquiry` is set above if it was `None`");
        let timeout = self.settings.report_interval / 4;
        !inquiry.awaited.is_empty() && now.since(inquiry.asked_at) < timeout
    }

    /// The live, connected servers with their last reports.
    fn connected_servers(&self) -> impl Iterator<Item = (u64, LinkId, &Report)> {
        let living = self.servers.iter().filter(|(_, server)| server.is_alive);
        living.filter_map(|(id, server)| Some((*id, server.link?, &server.report)))
    }
}
