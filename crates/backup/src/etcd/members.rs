//! Determines the members of an etcd cluster.
//!
//! Up to 3.5, etcd takes them from the v2 store: the newest `.snap` file and the log after it. The
//! list in its database may lack promotions and address changes (etcd#19557), and may have members
//! of an earlier cluster (etcd#20967). From 3.6 on, etcd uses that list.
//!
//! Invariant: a member that Raft counts as a voter is never a learner here.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::{DecodeError, MemberId, MemberInfo, MembersDraft, limits, without_scheme};

use super::{
    entry::{Change, Effect, Member, parse_id},
    snap::Snap,
    wal::Wal,
};
use crate::{BackupError, EtcdFile, row_error};

const MEMBERS: &str = "members";
const MEMBERS_REMOVED: &str = "members_removed";

/// The members as of one entry of the log.
#[derive(Debug, Default)]
pub(super) struct Roster {
    pub(super) index: u64,
    members: BTreeMap<MemberId, Member>,
    removed: BTreeSet<MemberId>,
}

impl Roster {
    pub(super) fn of_database(file: &EtcdFile<'_>) -> Result<Self, BackupError> {
        let mut roster = Self { index: file.consistent_index, ..Self::default() };
        file.rows(MEMBERS, &mut |key, row| {
            let invalid = DecodeError::Unknown { what: "member", value: row.len() as u64 };
            let member: Member =
                serde_json::from_slice(row).map_err(|_| row_error(MEMBERS, key)(invalid))?;
            roster.members.insert(MemberId(member.id), member);
            Ok(())
        })?;
        file.rows(MEMBERS_REMOVED, &mut |key, _| {
            roster.removed.extend(parse_id(&String::from_utf8_lossy(key)));
            Ok(())
        })?;
        Ok(roster)
    }

    /// Promotes the learners that Raft counts as voters. A database can keep the wrong role through
    /// an upgrade to 3.6 (etcd#20797). etcd never demotes a voter.
    pub(super) fn add_promotions(&mut self, snap: &Snap, wal: &Wal) {
        let promoted = wal.committed_after(snap.index).filter_map(|effect| match effect {
            Effect::Membership(id, Change::Promote) => Some(id),
            _ => None,
        });
        promoted.chain(&snap.voters).for_each(|id| self.apply(*id, &Change::Promote));
    }

    /// Applies the committed entries to the v2 store in `snap`.
    pub(super) fn replay(snap: &Snap, wal: &Wal, database: &Self) -> Result<Self, BackupError> {
        if snap.index < wal.base {
            return Err(BackupError::NoSnap { index: wal.base });
        }
        let mut roster = Self::of_snap(snap).ok_or(BackupError::NoSnap { index: wal.base })?;
        for effect in wal.committed_after(snap.index) {
            match effect {
                // etcd rejects a second learner, unless a setting allows it. The database has every
                // member that was accepted.
                Effect::Membership(id, Change::Add(new))
                    if new.is_learner && roster.has_learner() && !database.knows(*id) => {}
                Effect::Membership(id, change) => roster.apply(*id, change),
                Effect::Publish(id, attributes) => roster.publish(*id, attributes),
                Effect::Write | Effect::V2(_) => {}
            }
        }
        Ok(Self { index: wal.commit, ..roster })
    }

    fn of_snap(snap: &Snap) -> Option<Self> {
        let removed = snap.list(&["0", "removed_members"]).filter_map(|(id, _)| parse_id(id));
        let mut roster = Self { removed: removed.collect(), ..Self::default() };
        for (id, node) in snap.list(&["0", "members"]) {
            let part = |name| serde_json::from_str(node["Children"][name]["Value"].as_str()?).ok();
            let id = parse_id(id)?;
            let mut member: Member = part("raftAttributes")?;
            // Up to 3.5.30, an update of a learner's URLs lists it as a voter (etcd#21737).
            member.is_learner =
                (member.is_learner || snap.learners.contains(&id)) && !snap.voters.contains(&id);
            roster.members.insert(id, member);
            roster.publish(id, &part("attributes").unwrap_or_default());
        }
        Some(roster)
    }

    /// Ignores an invalid change. etcd validates a change only after it is committed.
    fn apply(&mut self, id: MemberId, change: &Change) {
        match change {
            Change::Add(new) => {
                if !self.knows(id) && self.are_unused(id, new.peer_urls.iter().flatten()) {
                    self.members.insert(id, Member::clone(new));
                }
            }
            Change::Update(urls) => {
                if self.are_unused(id, urls.iter()) {
                    self.members.entry(id).and_modify(|it| it.peer_urls = Some(urls.clone()));
                }
            }
            Change::Promote => _ = self.members.entry(id).and_modify(|it| it.is_learner = false),
            Change::Remove => self.removed.extend(self.members.remove(&id).map(|_| id)),
        }
    }

    fn publish(&mut self, id: MemberId, attributes: &Member) {
        if let Some(member) = self.members.get_mut(&id) {
            member.name.clone_from(&attributes.name);
            member.client_urls.clone_from(&attributes.client_urls);
        }
    }

    fn knows(&self, id: MemberId) -> bool {
        self.members.contains_key(&id) || self.removed.contains(&id)
    }

    fn has_learner(&self) -> bool {
        self.members.values().any(|member| member.is_learner)
    }

    /// Whether no member other than `own` has one of these peer URLs.
    fn are_unused<'a>(&self, own: MemberId, mut urls: impl Iterator<Item = &'a String>) -> bool {
        let others = self.members.iter().filter(|(id, _)| **id != own);
        let used: BTreeSet<_> = others.flat_map(|(_, it)| it.peer_urls.iter().flatten()).collect();
        urls.all(|url| !used.contains(url))
    }

    pub(super) fn into_draft(self) -> MembersDraft {
        let mut draft = MembersDraft::default();
        for (id, Member { name, peer_urls, client_urls, is_learner, .. }) in self.members {
            if is_learner {
                draft.learners.insert(id, false);
            } else {
                draft.voters.insert(id);
            }
            draft.id_max = draft.id_max.max(id);
            let peer_addresses = addresses(peer_urls);
            let client_addresses = addresses(client_urls);
            draft.infos.insert(id, MemberInfo { name, peer_addresses, client_addresses });
        }
        draft
    }
}

fn addresses(urls: Option<Vec<String>>) -> Vec<String> {
    let urls = urls.into_iter().flatten().take(limits::MEMBER_ADDRESSES_MAX);
    urls.map(|url| without_scheme(&url).to_owned()).collect()
}
