//! Checks the operators' membership change requests against their outcomes in the logs.
//!
//! Invariants:
//! - every new configuration results from a request, from leaving a joint configuration, or from
//!   promoting a learner marked for promotion;
//! - a request causes at most one change, and none if it was reported as rejected.

use std::{collections::BTreeSet, sync::Arc};

use kvraft_base::{MemberId, Members, Position};
use kvraft_raft::{Change, Membership};
use kvraft_replica::Outcome;

use crate::{
    types::{Counter, Rule, Violation},
    wording::plain,
    world::{ConfigStep, Findings, Notice, Observer, Stage, World},
};

/// Reports a request for a membership change.
#[derive(Debug)]
pub(crate) enum ChangeReport {
    Sent(Vec<Change>),
    /// The outcome of the request with this number.
    Ended(usize, Outcome),
}

impl ChangeReport {
    /// Reports that a request is sent, and returns its number.
    pub(crate) fn send(world: &World, changes: &[Change]) -> usize {
        world.report(&Self::Sent(changes.to_vec()));
        world.observer::<ChangeRequests>().0.len() - 1
    }
}

/// The outcome of a request, as seen by the requester.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ChangeState {
    /// The request is pending, or its outcome is unknown.
    Unknown,
    /// The request was rejected and can never take effect.
    Refused,
    /// The request succeeded with this membership.
    Done(Membership),
}

#[derive(Debug)]
struct ChangeRequest {
    changes: Vec<Change>,
    outcome: ChangeState,
    /// The transition attributed to this request.
    step_caused: Option<ConfigStep>,
}

impl ChangeRequest {
    /// Whether this request would produce the same transition. Two requests may list their changes
    /// in different orders, and either may have caused it.
    fn produces(&self, step: &ConfigStep) -> bool {
        apply(&step.before, &self.changes).as_ref() == Some(&*step.next)
    }

    /// Whether a log entry can still be attributed to this request.
    fn is_open(&self) -> bool {
        self.outcome != ChangeState::Refused && self.step_caused.is_none()
    }
}

/// All requests sent so far, by number.
#[derive(Debug, Default)]
pub(crate) struct ChangeRequests(Vec<ChangeRequest>);

impl Observer for ChangeRequests {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match (notice, notice.report()) {
            (Notice::Turn(turn), _) => {
                let requested =
                    turn.steps.iter().filter(|it| !world.is_announcement(&it.before, &it.next));
                requested.for_each(|step| out.record(self.on_step(step)));
            }
            (Notice::Stage(Stage::Verdict), _) => {
                out.record(self.judge(|it| world.ledger.is_committed_at(it)))
            }
            (_, Some(ChangeReport::Sent(changes))) => _ = self.on_sent(changes),
            (_, Some(ChangeReport::Ended(number, Outcome::Changed(Ok(membership))))) => {
                out.counts.add(Counter::ChangeDone, 1);
                self.on_done(*number, membership);
            }
            (
                _,
                Some(ChangeReport::Ended(number, Outcome::Changed(Err(_)) | Outcome::Failed(_))),
            ) => {
                out.counts.add(Counter::ChangeRefused, 1);
                out.record(self.on_refused(*number));
            }
            _ => {}
        }
    }
}

impl ChangeRequests {
    fn on_sent(&mut self, changes: &[Change]) -> usize {
        let changes = changes.to_vec();
        let outcome = ChangeState::Unknown;
        self.0.push(ChangeRequest { changes, outcome, step_caused: None });
        self.0.len() - 1
    }

    /// Requests that may still take effect.
    pub(crate) fn open(&self) -> impl Iterator<Item = &[Change]> {
        let open = self
            .0
            .iter()
            .filter(|it| it.outcome == ChangeState::Unknown && it.step_caused.is_none());
        open.map(|request| request.changes.as_slice())
    }

    /// Checks a configuration that was appended for the first time.
    fn on_step(&mut self, step: &ConfigStep) -> Result<(), Violation> {
        let ConfigStep { position, before, next, .. } = step;
        if before.is_joint() {
            return Ok(()); // `Configurations` checks the exit from a joint configuration.
        }
        if self.attribute(step) {
            return Ok(());
        }
        let detail =
            format!("membership changed from {before} to {next} at {position} without a request");
        Err(Violation::new(Rule::ChangeIsAskedFor, detail))
    }

    /// Attributes a configuration change to a request that is neither rejected nor already matched.
    /// Returns false if no request matches and the transition is not automatic.
    fn attribute(&mut self, step: &ConfigStep) -> bool {
        let Some(request) = self.0.iter_mut().find(|it| it.is_open() && it.produces(step)) else {
            let ConfigStep { before, next, .. } = step;
            let promoted = before.learners().iter().filter(|learner| learner.promote);
            let mut promotions = promoted.map(|learner| [Change::Promote { id: learner.id }]);
            return promotions.any(|change| apply(before, &change).as_ref() == Some(&**next));
        };
        request.step_caused = Some(step.clone());
        true
    }

    fn on_refused(&mut self, number: usize) -> Result<(), Violation> {
        self.0[number].outcome = ChangeState::Refused;
        let Some(step) = self.0[number].step_caused.take() else { return Ok(()) };
        if self.attribute(&step) {
            return Ok(());
        }
        let changes = &self.0[number].changes;
        let position = step.position;
        let detail = format!("{} was rejected, but is in the log at {position}", plain(&changes));
        Err(Violation::new(Rule::ChangeIsAskedFor, detail))
    }

    /// Records that a server reported success with the given membership.
    fn on_done(&mut self, number: usize, membership: &Membership) {
        self.0[number].outcome = ChangeState::Done(membership.clone());
    }

    /// Checks that every successful request is in the final committed log. `agreed` returns whether
    /// a position is in that log.
    fn judge(&self, agreed: impl Fn(Position) -> bool) -> Result<(), Violation> {
        for request in &self.0 {
            let ChangeState::Done(membership) = &request.outcome else { continue };
            let mut steps = self.0.iter().filter_map(|twin| twin.step_caused.as_ref());
            let is_there = steps.any(|step| {
                let at = step.position;
                at.index <= membership.index && agreed(at) && request.produces(step)
            });
            if !is_there || membership.is_pending() {
                let detail = format!(
                    "{} returned {}, but that membership is still pending or \
                     does not follow a commit of the change",
                    plain(&request.changes),
                    plain(&membership)
                );
                return Err(Violation::new(Rule::ChangeIsAskedFor, detail));
            }
        }
        Ok(())
    }
}

/// All configurations reachable from `first` if any subset of the `open` requests takes effect, in
/// any order.
pub(crate) fn reachable(first: Vec<Arc<Members>>, open: &[&[Change]]) -> Vec<Arc<Members>> {
    let mut found: Vec<Arc<Members>> = Vec::new();
    let mut work: Vec<(Arc<Members>, Vec<usize>)> =
        first.into_iter().map(|members| (members, Vec::new())).collect();
    // Retries of one request lead nowhere new.
    let is_first = |number: usize| !open[..number].contains(&open[number]);
    while let Some((members, used)) = work.pop() {
        let settled = settle(&members);
        for (number, changes) in open
            .iter()
            .enumerate()
            .filter(|(number, _)| !used.contains(number) && is_first(*number))
        {
            if let Some(next) = apply(&settled, changes) {
                let used = used.iter().copied().chain([number]).collect();
                work.push((Arc::new(next), used));
            }
        }
        if !found.contains(&members) {
            found.push(members);
        }
    }
    found
}

/// The configuration that results from leaving a joint one.
fn settle(members: &Members) -> Members {
    let mut draft = members.draft();
    draft.voters_outgoing.clear();
    forget(&mut draft);
    draft.finish().expect("the new half of a joint configuration is valid by itself")
}

/// Applies `changes` to a non-joint configuration. Returns `None` if they are invalid.
fn apply(before: &Members, changes: &[Change]) -> Option<Members> {
    let mut draft = before.draft();
    for change in changes {
        let id = change.id();
        match change {
            Change::AddVoter { info, .. } if draft.id_max < id => {
                draft.voters.insert(id);
                draft.infos.insert(id, info.clone());
            }
            Change::AddLearner { info, promote, .. } if draft.id_max < id => {
                draft.learners.insert(id, *promote);
                draft.infos.insert(id, info.clone());
            }
            Change::Remove { .. } if before.contains(id) => {
                draft.voters.remove(&id);
                draft.learners.remove(&id);
            }
            Change::Promote { .. } if draft.learners.remove(&id).is_some() => {
                draft.voters.insert(id);
            }
            Change::Demote { .. } if draft.voters.remove(&id) => {
                draft.learners.insert(id, false);
            }
            Change::Update { info, .. } if before.contains(id) => {
                info.apply(draft.infos.entry(id).or_default());
            }
            _ => return None,
        }
        draft.id_max = draft.id_max.max(id);
    }
    let voters: BTreeSet<MemberId> = before.voters().iter().copied().collect();
    if voters.symmetric_difference(&draft.voters).count() > 1 {
        draft.voters_outgoing = voters;
    }
    forget(&mut draft);
    draft.finish().ok()
}

fn forget(draft: &mut kvraft_base::MembersDraft) {
    let kvraft_base::MembersDraft { voters, voters_outgoing, learners, infos, .. } = draft;
    infos.retain(|id, _| {
        voters.contains(id) || voters_outgoing.contains(id) || learners.contains_key(id)
    });
}

#[cfg(test)]
mod tests {
    use kvraft_base::{Index, MemberInfo, Term};

    use super::*;

    fn three() -> Arc<Members> {
        Arc::new(Members::new([MemberId(1), MemberId(2), MemberId(3)]).unwrap())
    }

    fn add(id: u64) -> Vec<Change> {
        vec![Change::AddVoter { id: MemberId(id), info: MemberInfo::default() }]
    }

    fn remove(id: u64) -> Vec<Change> {
        vec![Change::Remove { id: MemberId(id) }]
    }

    fn step(at: u64, before: &Arc<Members>, changes: &[Change]) -> ConfigStep {
        let next = Arc::new(apply(before, changes).unwrap());
        let position = Position::new(Term(1), Index(at));
        ConfigStep { position, before_index: Index::ZERO, before: Arc::clone(before), next }
    }

    /// A change needs a request, and a request cannot account for two changes.
    #[test]
    fn change_needs_a_request_of_its_own() {
        let mut requests = ChangeRequests::default();
        assert!(requests.on_step(&step(5, &three(), &add(4))).is_err());
        requests.on_sent(&add(4));
        let first = step(6, &three(), &add(4));
        assert_eq!(requests.on_step(&first), Ok(()));
        assert!(requests.on_step(&step(7, &three(), &add(4))).is_err());
        assert_eq!(requests.open().count(), 0);
    }

    /// A rejected request must not appear in the log, before or after the rejection, unless an
    /// identical request can account for the entry.
    #[test]
    fn rejected_request_is_not_in_the_log() {
        let mut requests = ChangeRequests::default();
        let number = requests.on_sent(&add(4));
        assert_eq!(requests.on_refused(number), Ok(()));
        assert!(requests.on_step(&step(6, &three(), &add(4))).is_err());

        assert_only_one_can_be_rejected(&add(4), &add(4));
    }

    fn assert_only_one_can_be_rejected(one: &[Change], two: &[Change]) {
        let mut requests = ChangeRequests::default();
        let first = requests.on_sent(one);
        let second = requests.on_sent(two);
        assert_eq!(requests.on_step(&step(6, &three(), one)), Ok(()));
        assert_eq!(requests.on_refused(first), Ok(()));
        assert!(requests.on_refused(second).is_err());
    }

    /// Either of two requests with the same changes in different orders can account for an entry. A
    /// request for other changes cannot.
    #[test]
    fn order_of_changes_makes_no_difference() {
        let one = [remove(1), remove(2)].concat();
        let two = [remove(2), remove(1)].concat();
        let outcome = |done: &[Change]| {
            let mut requests = ChangeRequests::default();
            requests.on_sent(&one);
            let number = requests.on_sent(done);
            let step = step(6, &three(), &two);
            requests.on_step(&step).unwrap();
            let membership =
                Membership { index: Index(7), members: Arc::clone(&step.next), committed: true };
            let members = Arc::new(settle(&membership.members));
            requests.on_done(number, &Membership { members, ..membership });
            requests.judge(|_| true)
        };
        assert_eq!(outcome(&two), Ok(()));
        assert!(outcome(&remove(3)).is_err());

        assert_only_one_can_be_rejected(&one, &two);
    }

    /// A learner may be promoted automatically, so its promotion needs no request, and does not
    /// contradict the rejection of one.
    #[test]
    fn promotion_needs_no_request() {
        let info = MemberInfo::default();
        let learner = [Change::AddLearner { id: MemberId(4), info, promote: true }];
        let before = Arc::new(apply(&three(), &learner).unwrap());
        let promote = [Change::Promote { id: MemberId(4) }];
        let mut requests = ChangeRequests::default();
        let number = requests.on_sent(&promote);
        assert_eq!(requests.on_step(&step(7, &before, &promote)), Ok(()));
        assert_eq!(requests.on_refused(number), Ok(()));
        assert_eq!(ChangeRequests::default().on_step(&step(7, &before, &promote)), Ok(()));

        // Of two identical promotion requests, the first is rejected and the second caused the
        // change.
        let mut requests = ChangeRequests::default();
        let first = requests.on_sent(&promote);
        let second = requests.on_sent(&promote);
        let step = step(7, &before, &promote);
        assert_eq!(requests.on_step(&step), Ok(()));
        assert_eq!(requests.on_refused(first), Ok(()));
        let membership = Membership { index: Index(7), members: step.next, committed: true };
        requests.on_done(second, &membership);
        assert_eq!(requests.judge(|_| true), Ok(()));
    }

    /// A successful request must be in the committed log, at or before the returned configuration.
    #[test]
    fn successful_request_is_committed() {
        let done = |shown: u64, is_committed_at: bool| {
            let mut requests = ChangeRequests::default();
            let number = requests.on_sent(&add(4));
            let step = step(6, &three(), &add(4));
            requests.on_step(&step).unwrap();
            let membership =
                Membership { index: Index(shown), members: step.next, committed: true };
            requests.on_done(number, &membership);
            requests.judge(|_| is_committed_at)
        };
        assert_eq!(done(6, true), Ok(()));
        assert!(done(5, true).is_err() && done(6, false).is_err());
    }

    /// Covers all possible results of pending requests, including joint configurations.
    #[test]
    fn reachable_covers_every_order_of_requests() {
        let add = add(4);
        let remove = remove(1);
        let found = reachable(vec![three()], &[&add, &remove]);
        let texts: BTreeSet<String> = found.iter().map(ToString::to_string).collect();
        let expected = ["(1 2 3)", "(1 2 3 4)", "(2 3)", "(2 3 4)"].map(str::to_owned);
        assert_eq!(texts, BTreeSet::from(expected));
        let both = [add, remove].concat();
        let found = reachable(vec![three()], &[&both]);
        assert!(found.iter().any(|members| members.to_string() == "(2 3 4)&(1 2 3)"));
    }
}
