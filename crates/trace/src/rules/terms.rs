//! Rules about leadership and monotonic counters.

use std::collections::{BTreeMap, BTreeSet};

use super::{Facts, Finding, Rule};
use crate::{action::Action, token::Token};

/// Raft's election safety.
pub(super) const ONE_LEADER_PER_TERM: Rule = Rule {
    name: "one-leader-per-term",
    says: "each term has at most one leader",
    needs: &["AppendEntriesRequestSent"],
    unless: None,
    needs_whole_trace: false,
    judge: |facts, findings| {
        let mut leaders = BTreeMap::new();
        for (place, action) in facts.each() {
            let Some((term, leader)) = leadership(action) else { continue };
            let (first, known) = *leaders.entry(term).or_insert((place, leader));
            if known != leader {
                let what = format!("servers {known} and {leader} both lead in term {term}");
                findings.push(facts.finding(&[first, place], what));
            }
        }
    },
};

/// The term and server id, if the action's node claims to be leader.
fn leadership(action: &Action) -> Option<(u64, u64)> {
    match action {
        Action::AppendEntriesRequestSent(request) => Some((request.term, request.leader_id)),
        Action::BecameLeader { server_id, term } => Some(((*term)?, *server_id)),
        _ => None,
    }
}

/// The term that the action's node reports for itself.
fn own_term(action: &Action) -> Option<u64> {
    match action {
        Action::AppendEntriesRequestSent(request) => Some(request.term),
        Action::AppendEntriesResponseSent(response) => Some(response.term),
        Action::BecameLeader { term, .. } | Action::BecameFollower { term, .. } => *term,
        Action::BecameCandidate { term, .. } => Some(*term),
        _ => None,
    }
}

/// Whether the action proves that its node has synced its term.
fn has_durable_term(action: &Action) -> bool {
    match action {
        Action::AppendEntriesResponseSent(response) => response.success,
        _ => leadership(action).is_some(),
    }
}

/// Terms only grow (Raft §5.1). A restart loses a term only if it was not yet synced.
pub(super) const TERM_MONOTONIC: Rule = Rule {
    name: "term-monotonic",
    says: "a server's term never decreases",
    needs: &["AppendEntriesRequestSent"],
    unless: None,
    needs_whole_trace: false,
    judge: |facts, findings| {
        let mut terms = BTreeMap::new();
        let mut durable_terms = BTreeMap::new();
        for (place, action) in facts.each() {
            let host = facts.host(place);
            if matches!(action, Action::ServerStart { .. }) {
                terms.insert(host, durable_terms.get(&host).copied().unwrap_or((place, 0)));
            }
            let Some(term) = own_term(action) else { continue };
            if has_durable_term(action) {
                durable_terms.insert(host, (place, term));
            }
            let (last, known) = *terms.entry(host).or_insert((place, term));
            if term < known {
                let what =
                    format!("the term of {} decreased from {known} to {term}", facts.name(place));
                findings.push(facts.finding(&[last, place], what));
            }
            terms.insert(host, (place, term));
        }
    },
};

/// Committed entries stay committed.
pub(super) const COMMIT_MONOTONIC: Rule = Rule {
    name: "commit-monotonic",
    says: "a leader's commit index never decreases within its term",
    needs: &["AppendEntriesRequestSent"],
    unless: None,
    needs_whole_trace: false,
    judge: |facts, findings| {
        let mut commits = BTreeMap::new();
        for (place, action) in facts.each() {
            let Action::AppendEntriesRequestSent(sent) = action else { continue };
            // Track each receiver separately, because the leader may send different commit indexes
            // to different followers.
            let of = (facts.host(place), sent.term, sent.to);
            let (last, known) = *commits.entry(of).or_insert((place, sent.leader_commit));
            if sent.leader_commit < known {
                let what = format!(
                    "the commit index of the leader of term {} decreased from {known} to {}",
                    sent.term, sent.leader_commit
                );
                findings.push(facts.finding(&[last, place], what));
            }
            commits.insert(of, (place, sent.leader_commit));
        }
    },
};

/// A message is received after it was sent.
pub(super) const TOKEN_WAS_SENT: Rule = Rule {
    name: "token-was-sent",
    says: "every received token was generated earlier by its sender",
    needs: &["ReceiveTokenTrace"],
    unless: None,
    needs_whole_trace: true,
    judge: |facts, findings| {
        let mut generated = BTreeMap::new();
        let mut reported = BTreeSet::new();
        let restarted = restarted(facts);
        for &place in facts.order {
            let record = facts.record(place);
            let Some(token) = record.token() else { continue };
            if *record.tag == *"GenerateTokenTrace" {
                generated.insert(token, place);
            } else if generated.get(&token).is_none_or(|sent| !facts.before(*sent, place))
                && !is_from_outside(facts, &token)
                && reported.insert(token.clone())
            {
                findings.push(unknown_token(facts, place, &token, &restarted));
            }
        }
    },
};

/// The names under which several processes have started.
fn restarted<'a>(facts: &'a Facts<'_>) -> BTreeSet<&'a str> {
    let mut started = BTreeSet::new();
    let mut restarted = BTreeSet::new();
    for (place, action) in facts.each() {
        let is_start = matches!(
            action,
            Action::ServerStart { .. } | Action::CoordStart {} | Action::KvslibStart { .. }
        );
        if is_start && !started.insert(facts.name(place)) {
            restarted.insert(facts.name(place));
        }
    }
    restarted
}

fn unknown_token(
    facts: &Facts<'_>,
    place: u32,
    token: &str,
    restarted: &BTreeSet<&str>,
) -> Finding {
    let token = Token::from_base64(token);
    let sender = match &token {
        Ok(token) => &token.sender,
        Err(_) => "any node (the token cannot be decoded)",
    };
    let what =
        format!("{} receives a token that was never generated by {sender}", facts.name(place));
    let mut finding = facts.finding(&[place], what);
    if let Ok(token) = &token {
        // Check whether the record that generated the token was lost. Its number is the sender's
        // component of the token's clock.
        let number = token.clock.get(&token.sender);
        let before = number.saturating_sub(1);
        let is_missing = facts.history.missing_count(&token.sender, before, number) != 0;
        finding.missing.extend(is_missing.then(|| (token.sender.to_string(), 1)));
        let may_be_reused = !is_missing && restarted.contains(&*token.sender);
        finding.doubt = may_be_reused
            .then_some("another process of that name may have generated it, and lost the record");
    }
    finding
}

/// Whether the token's sender has no records in this trace. Such a token is not a violation,
/// because the trace may cover only some of the nodes.
fn is_from_outside(facts: &Facts<'_>, token: &str) -> bool {
    Token::from_base64(token).is_ok_and(|token| facts.history.host(&token.sender).is_none())
}
