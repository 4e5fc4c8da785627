//! Rules about the log (Raft §5.3 and §5.4).

use std::collections::{BTreeMap, BTreeSet};

use super::{Facts, Finding, Rule};
use crate::{
    action::{Action, AppendRequest, Command, Kind},
    history::Host,
};

/// Raft's log matching.
pub(super) const LOG_MATCHING: Rule = Rule {
    name: "log-matching",
    says: "entries with the same index and term are identical on all servers, and so are all \
         earlier entries",
    needs: &["AppendEntriesRequestSent"],
    unless: None,
    needs_whole_trace: false,
    judge: |facts, findings| {
        let mut commands = BTreeMap::<((u64, u64), bool), (u32, &Command)>::new();
        let mut previous_terms = BTreeMap::<(u64, u64), (u32, u64)>::new();
        let mut reported = BTreeSet::new();
        for (place, request) in requests(facts) {
            let mut before = request.prev_log_term;
            for entry in &request.entries {
                let at = (entry.index, entry.term);
                // Servers of two releases describe the same command in different formats.
                let is_named = matches!(entry.command.kind, Kind::Name(_));
                let (command_place, command) =
                    *commands.entry((at, is_named)).or_insert((place, &entry.command));
                let (term_place, prev) = *previous_terms.entry(at).or_insert((place, before));
                let differs = if *command != entry.command {
                    Some((command_place, "has different commands in two AppendEntries requests"))
                } else if prev != before {
                    Some((term_place, "is in two logs that disagree on the previous entry's term"))
                } else {
                    None
                };
                if let Some((first, differs)) = differs
                    && reported.insert(at)
                {
                    let what = format!("entry {} of term {} {differs}", entry.index, entry.term);
                    findings.push(facts.finding(&[first, place], what));
                }
                before = entry.term;
            }
        }
    },
};

/// Every Append that was sent or received, in causal order.
fn requests<'a>(facts: &'a Facts<'_>) -> impl Iterator<Item = (u32, &'a AppendRequest)> {
    facts.each().filter_map(|(place, action)| match action {
        Action::AppendEntriesRequestSent(request) | Action::AppendEntriesRequestRecvd(request) => {
            Some((place, request))
        }
        _ => None,
    })
}

/// Every Append that was sent, in causal order.
fn sent<'a>(facts: &'a Facts<'_>) -> impl Iterator<Item = (u32, &'a AppendRequest)> {
    facts.each().filter_map(|(place, action)| match action {
        Action::AppendEntriesRequestSent(request) => Some((place, request)),
        _ => None,
    })
}

/// The `(index, term)` pairs of the leader's log that a request reveals.
fn revealed(request: &AppendRequest) -> impl Iterator<Item = (u64, u64)> {
    let prev = (request.prev_log_index, request.prev_log_term);
    let entries = request.entries.iter().map(|entry| (entry.index, entry.term));
    std::iter::once(prev).chain(entries).filter(|(index, _)| *index != 0)
}

/// The last index that a request covers. Saturates, because traces are untrusted.
fn last_of(request: &AppendRequest) -> u64 {
    request.prev_log_index.saturating_add(request.entries.len() as u64)
}

/// Raft's leader completeness.
pub(super) const LEADER_COMPLETENESS: Rule = Rule {
    name: "leader-completeness",
    says: "a committed entry is in the log of every leader of a later term",
    needs: &["AppendEntriesRequestSent"],
    unless: None,
    needs_whole_trace: false,
    judge: |facts, findings| {
        // `logs` maps a term to its leader's log and `until` to its commit index, as far as
        // requests reveal them. `committed` maps an index to (entry's term, committing leader's
        // term, first record that shows the commit).
        let mut logs = BTreeMap::<u64, BTreeMap<u64, u64>>::new();
        let mut until = BTreeMap::<u64, u64>::new();
        let mut committed = BTreeMap::<u64, (u64, u64, u32)>::new();
        for (place, request) in sent(facts) {
            let log = logs.entry(request.term).or_default();
            log.extend(revealed(request));
            let done = until.entry(request.term).or_default();
            if *done < request.leader_commit {
                let new = log.range(*done + 1..=request.leader_commit);
                for (index, term) in new {
                    committed.entry(*index).or_insert((*term, request.term, place));
                }
                *done = request.leader_commit;
            }
        }
        for (place, request) in sent(facts) {
            let lost = revealed(request).find_map(|(index, term)| {
                let (was, by, since) = *committed.get(&index)?;
                (by < request.term && was != term).then_some((index, was, by, since, term))
            });
            if let Some((index, was, by, since, term)) = lost {
                let what = format!(
                    "entry {index} of term {was} was committed in term {by}, but the leader \
                     of term {} has an entry of term {term} at that index",
                    request.term
                );
                findings.push(facts.finding(&[since, place], what));
            }
        }
    },
};

/// Raft's commit rule: a committed entry is on a majority.
pub(super) const COMMIT_NEEDS_MAJORITY: Rule = Rule {
    name: "commit-needs-majority",
    says: "a leader commits entries only after a majority has acknowledged them",
    needs: &["AppendEntriesRequestSent", "AppendEntriesResponseSent", "ServerStart"],
    // After a membership change, the trace does not show whose acknowledgements count.
    unless: Some("MembersChanged"),
    needs_whole_trace: true,
    judge: |facts, findings| {
        let named = named(facts);
        let servers = members(facts, &named);
        let untraced_count = named.len().saturating_sub(servers.len());
        let server_count = servers.len() + untraced_count;
        let holds = acknowledged(facts);
        let elected = elected(facts);
        let mut terms = BTreeMap::<u64, LeaderTerm>::new();
        for (place, request) in sent(facts) {
            let led = terms.entry(request.term).or_insert_with(|| LeaderTerm {
                since: elected.get(&request.term).copied(),
                commit: 0,
                log: BTreeMap::new(),
            });
            led.log.extend(revealed(request));
            if request.leader_commit <= led.commit {
                continue;
            }
            led.commit = request.leader_commit;
            let hold = servers.iter().copied().filter(|server| {
                let own = *server == facts.host(place);
                own || holds.get(server).is_some_and(|answers| {
                    let knows = facts.history.known(place, *server);
                    let last = answers.range(..=knows).next_back();
                    last.is_some_and(|(_, index)| request.leader_commit <= *index)
                })
            });
            let hold: BTreeSet<Host> = hold.collect();
            if hold.len() * 2 <= server_count {
                let what = format!(
                    "{} in term {} reports index {} as committed without a majority: it has \
                     acknowledgements from {} of {} servers",
                    facts.name(place),
                    request.term,
                    request.leader_commit,
                    hold.len(),
                    server_count
                );
                let missing = led.missing_responses(facts, place, request, &servers, &hold);
                let may_hold = server_count < (hold.len() + untraced_count) * 2;
                let holder_count = holder_count(&holds, request.leader_commit);
                let is_inherited = led.is_inherited(request) && holder_count * 2 > server_count;
                let doubt = match missing.is_empty() {
                    true if may_hold => Some(UNTRACED_SERVERS),
                    true if is_inherited => Some(UNTRACED_HEARTBEAT),
                    _ => None,
                };
                findings.push(Finding { missing, doubt, ..facts.finding(&[place], what) });
            }
        }
    },
};

const UNTRACED_SERVERS: &str =
    "servers with tracing disabled may have sent the missing acknowledgements";
const UNTRACED_HEARTBEAT: &str =
    "it may have learned that index from an earlier leader's heartbeat, which is not recorded";

/// The number of hosts that have acknowledged `index` anywhere in the trace.
fn holder_count(holds: &BTreeMap<Host, BTreeMap<u64, u64>>, index: u64) -> usize {
    let highest = holds.values().filter_map(|answers| answers.values().next_back());
    highest.filter(|highest| **highest >= index).count()
}

/// The known state of a term that has a leader.
struct LeaderTerm {
    /// The record of the leader's election, or `None` if the trace starts later.
    since: Option<u32>,
    /// The highest commit index in the leader's requests.
    commit: u64,
    /// The leader's log as revealed by its requests: terms by index.
    log: BTreeMap<u64, u64>,
}

impl LeaderTerm {
    /// Whether the request's commit index is that of an entry from an earlier term.
    fn is_inherited(&self, request: &AppendRequest) -> bool {
        let mut later = self.log.range(request.leader_commit..);
        later.next().is_some_and(|(_, term)| *term < request.term)
    }

    /// For a commit without a recorded majority, returns the hosts whose lost records may contain
    /// the missing acknowledgements. Empty if even those would not make a majority.
    fn missing_responses(
        &self,
        facts: &Facts<'_>,
        place: u32,
        request: &AppendRequest,
        servers: &BTreeSet<Host>,
        hold: &BTreeSet<Host>,
    ) -> Vec<(String, u64)> {
        let leader = facts.host(place);
        // If the committed entry is from the leader's own term, ignore trace records lost before
        // its election, because they cannot contain an acknowledgement of that entry.
        let is_own = self.log.get(&request.leader_commit) == Some(&request.term);
        let since = if is_own { self.since } else { None };
        let missing = facts.missing(since, place, |who| match facts.history.host(who) {
            Some(host) => host == leader || (servers.contains(&host) && !hold.contains(&host)),
            // Include a host whose records are all lost, because it may have been a server.
            None => true,
        });
        let hosts = missing.iter().map(|(who, _)| facts.history.host(who));
        // If some of the leader's own trace records are lost, they may have shown any of the
        // missing acknowledgements.
        let has_lost = hosts.clone().any(|host| host == Some(leader));
        let unknown_hosts = hosts.clone().filter(Option::is_none).count();
        let is_enough = servers.len() + unknown_hosts < (hold.len() + hosts.count()) * 2;
        if has_lost || is_enough { missing } else { Vec::new() }
    }
}

/// The election record of each term's leader, if the trace has it.
fn elected(facts: &Facts<'_>) -> BTreeMap<u64, u32> {
    let elected = facts.each().filter_map(|(place, action)| match action {
        Action::BecameLeader { term, .. } => Some(((*term)?, place)),
        _ => None,
    });
    elected.collect()
}

/// Returns the servers that have records, except those that never became cluster members. A server
/// is a non-member if no `AppendEntries` request names it. Older traces omit a request's receiver,
/// so no server is excluded from them.
fn members(facts: &Facts<'_>, named: &BTreeSet<u64>) -> BTreeSet<Host> {
    let mut servers = facts.servers();
    if sent(facts).all(|(_, request)| request.to.is_none()) {
        return servers;
    }
    for (place, action) in facts.each() {
        if let Action::ServerStart { server_id, .. } = action
            && !named.contains(server_id)
        {
            servers.remove(&facts.host(place));
        }
    }
    servers
}

/// Returns the ids of all senders and receivers of `AppendEntries` requests, including servers with
/// tracing disabled.
fn named(facts: &Facts<'_>) -> BTreeSet<u64> {
    sent(facts).flat_map(|(_, request)| [Some(request.leader_id), request.to]).flatten().collect()
}

/// For each host, maps the position of a record among that host's records to the highest log index
/// acknowledged by then. Sending entries counts as acknowledging them: a new leader may have
/// learned the commit index from the old leader's request, without seeing any response.
fn acknowledged(facts: &Facts<'_>) -> BTreeMap<u16, BTreeMap<u64, u64>> {
    let mut received = BTreeMap::<u16, u64>::new();
    let mut holds = BTreeMap::<u16, BTreeMap<u64, u64>>::new();
    let mut hold = |host: Host, rank: u64, index: u64| {
        let answers = holds.entry(host).or_default();
        let before = answers.last_key_value().map_or(0, |(_, index)| *index);
        answers.insert(rank, index.max(before));
    };
    for (place, action) in facts.each() {
        let (host, rank) = facts.history.place(place);
        match action {
            Action::AppendEntriesRequestRecvd(request) => {
                let last = last_of(request);
                let most = received.entry(host).or_default();
                *most = last.max(*most);
            }
            Action::AppendEntriesRequestSent(request) => {
                hold(host, rank, last_of(request));
            }
            Action::AppendEntriesResponseSent(response) if response.success => {
                let index = response.match_index.or_else(|| received.get(&host).copied());
                hold(host, rank, index.unwrap_or_default());
            }
            _ => {}
        }
    }
    holds
}
