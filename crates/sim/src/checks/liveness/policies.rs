//! Checks the decisions of the servers' policies: auto-compaction, catch-up and announcements.

use std::collections::BTreeMap;

use kvraft_base::{Index, Instant, MemberId, MemberInfo, Revision};
use kvraft_replica::policy::Retention;

use crate::{
    types::Rule,
    wording::plain,
    world::{ConfigStep, Findings, Notice, Observer, World, own_info},
};

#[derive(Debug, Default)]
struct Process {
    /// The end of the committed log when the process last found a leader after having none.
    committed_at_contact: Index,
    has_leader: bool,
    /// The local time at which the cluster was first seen at each revision.
    reached: BTreeMap<i64, Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct PolicyDecisions(BTreeMap<MemberId, Process>);

impl Observer for PolicyDecisions {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let newest = world.ledger.model.newest().revision;
        match *notice {
            Notice::Recovered(id, _) => {
                let reached = [(newest, world.local_time(id))].into();
                self.0.insert(id, Process { reached, ..Process::default() });
            }
            Notice::Tick => {
                for (id, process) in &mut self.0 {
                    process.reached.entry(newest).or_insert_with(|| world.local_time(*id));
                }
            }
            Notice::AutoCompaction(id, retention, Revision(revision)) => {
                let is_expired = match retention {
                    // `reached` lags by up to a tick.
                    Retention::Time(time) if time.is_zero() => revision <= newest,
                    Retention::Time(time) => self.0[&id]
                        .reached
                        .range(revision..)
                        .any(|(_, at)| *at + time <= world.local_time(id)),
                    Retention::Revisions(count) => {
                        revision.saturating_add_unsigned(count) <= newest
                    }
                };
                if !is_expired {
                    let detail = format!(
                        "server {id} compacts to revision {revision} while the newest is {newest}, \
                         which violates the retention {}",
                        plain(&retention)
                    );
                    out.fail(Rule::WatchIsComplete, detail);
                }
            }
            Notice::Admitted(id) => {
                let applied = world.servers.lanes(id).map(|it| it.machine.kv().applied().index);
                let applied = applied.unwrap_or_default();
                let needed = self.0[&id].committed_at_contact;
                if applied < needed {
                    let detail = format!(
                        "server {id} serves at index {applied} before catching up to {needed}"
                    );
                    out.fail(Rule::Linearizable, detail);
                }
            }
            Notice::Turn(turn) => {
                let process = self.0.entry(turn.status.id).or_default();
                if !process.has_leader {
                    process.committed_at_contact = world.ledger.end();
                }
                process.has_leader = turn.status.leader.is_some();
                let announcements =
                    turn.steps.iter().filter(|it| world.is_announcement(&it.before, &it.next));
                announcements.for_each(|step| check_announcement(step, out));
            }
            _ => {}
        }
    }
}

/// Checks that each member's client address is either unchanged or one that this member announces.
fn check_announcement(ConfigStep { before, next, position, .. }: &ConfigStep, out: &mut Findings) {
    for id in next.ids() {
        let clients =
            |info: Option<&MemberInfo>| info.cloned().unwrap_or_default().client_addresses;
        let allowed =
            [before.info(id), Some(&own_info(id, 0)), Some(&own_info(id, 1))].map(clients);
        if !allowed.contains(&clients(next.info(id))) {
            let detail = format!(
                "member {id} has the wrong client addresses {} at {position}",
                plain(&next.info(id))
            );
            out.fail(Rule::ChangeIsAskedFor, detail);
        }
    }
}
