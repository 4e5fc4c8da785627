//! Chooses the next leader, in rounds.
//!
//! A round asks the live servers for the ends of their logs, and sends one hint to the most
//! up-to-date voter. That server remembers the hint until it may campaign. Another round follows
//! only if the chosen server fails, or if no leader has reported in time.

use std::{cmp::Reverse, collections::BTreeSet};

use kvraft_base::Instant;

use super::{Coordinator, Event, LinkId, Output, Server, entry};
use crate::message::{NO_LEADER, ToServer};

/// The report intervals after a hint until the next round. The chosen server may first have to miss
/// three heartbeats.
const ROUND_INTERVALS: u32 = 6;

/// The priority of a server that reports none, which is the servers' default.
const PRIORITY_DEFAULT: u8 = 1;

/// The reason why the cluster needs a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vacancy {
    /// The last known leader is dead.
    Failure { term: u64, leader: u64 },
    /// No server has a leader, and all of them wait for the coordinator's choice.
    Start,
}

#[derive(Clone, Debug)]
pub(super) struct Round {
    vacancy: Vacancy,
    asked_at: Instant,
    /// The servers that have not reported the end of their log.
    awaited: BTreeSet<u64>,
    /// The chosen server, and the time of its hint.
    choice: Option<(u64, Instant)>,
}

impl Coordinator {
    /// Records that a server has reported the end of its log.
    pub(super) fn on_log_state(&mut self, link: LinkId) {
        if let (Some(round), Some(id)) = (&mut self.round, self.server_links.get(&link)) {
            round.awaited.remove(id);
        }
    }

    pub(super) fn suggest_leader(&mut self, now: Instant, out: &mut Vec<Output>) {
        let current = self.round.take();
        let Some(vacancy) = self.vacancy() else { return };
        if !self.has_quorum() {
            return;
        }
        let mut round = match current {
            Some(round) if round.vacancy == vacancy && !self.has_expired(now, &round) => round,
            _ => self.begin_round(now, vacancy, out),
        };
        if round.choice.is_none() && !self.awaits_log_states(now, &round) {
            round.choice = self.send_hint(vacancy, out).map(|server| (server, now));
        }
        self.round = Some(round);
    }

    fn vacancy(&self) -> Option<Vacancy> {
        if let Some((term, leader)) = self.leader
            && !self.servers[&leader].is_alive
        {
            return Some(Vacancy::Failure { term, leader });
        }
        let is_waiting =
            |server: &Server| server.hello.defers_to_coordinator && server.report.leader.is_none();
        let mut living = self.servers.values().filter(|server| server.is_alive);
        (self.have_all_joined && living.all(is_waiting)).then_some(Vacancy::Start)
    }

    fn has_expired(&self, now: Instant, round: &Round) -> bool {
        round.choice.is_some_and(|(id, hinted_at)| {
            let duration = self.report_interval_of(id).saturating_mul(ROUND_INTERVALS);
            !self.servers[&id].is_alive || now.since(hinted_at) >= duration
        })
    }

    fn begin_round(&self, now: Instant, vacancy: Vacancy, out: &mut Vec<Output>) -> Round {
        let mut awaited = BTreeSet::new();
        for (id, link, _) in self.connected_servers() {
            awaited.insert(id);
            out.push(Output::Event(Event::LogStateAsked(id)));
            out.push(Output::Server(link, ToServer::GetLogState {}));
        }
        Round { vacancy, asked_at: now, awaited, choice: None }
    }

    /// Whether a live server has yet to respond. After a report interval, its periodic report is
    /// recent enough.
    fn awaits_log_states(&self, now: Instant, round: &Round) -> bool {
        self.connected_servers().any(|(id, ..)| {
            round.awaited.contains(&id) && now.since(round.asked_at) < self.report_interval_of(id)
        })
    }

    /// Sends a hint to the most up-to-date voter, and returns its id. The highest priority wins a
    /// tie, and then the lowest id.
    fn send_hint(&self, vacancy: Vacancy, out: &mut Vec<Output>) -> Option<u64> {
        let voters = self.voters();
        let candidates = self.connected_servers().filter(|(id, ..)| voters.contains(id));
        let (server, link, _) = candidates.max_by_key(|(id, _, server)| {
            let priority = server.hello.leader_priority.unwrap_or(PRIORITY_DEFAULT);
            (server.report.last, priority, Reverse(*id))
        })?;
        let Vacancy::Failure { term, leader: failed } = vacancy else {
            out.push(Output::Event(Event::Nominated(server)));
            out.push(Output::Server(link, ToServer::LeaderLost { leader: NO_LEADER }));
            return Some(server);
        };
        // The servers may have elected a leader whose own report has not arrived yet.
        let has_successor = self.connected_servers().any(|(.., Server { report, .. })| {
            report.term > term && report.leader.is_some_and(|leader| leader != failed)
        });
        if has_successor {
            return None;
        }
        let living = self.servers.iter().filter(|(_, server)| server.is_alive);
        let peers = living.map(|(id, server)| entry(*id, &server.hello)).collect();
        out.push(Output::Event(Event::Hinted { server, failed, term, peers }));
        out.push(Output::Server(link, ToServer::LeaderLost { leader: failed }));
        Some(server)
    }

    /// The live, connected servers.
    fn connected_servers(&self) -> impl Iterator<Item = (u64, LinkId, &Server)> {
        let living = self.servers.iter().filter(|(_, server)| server.is_alive);
        living.filter_map(|(id, server)| Some((*id, server.link?, server)))
    }
}
