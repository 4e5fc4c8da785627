//! The model test: random requests of every kind, a continuous backup that crashes, and restores at
//! random revisions and times, which must equal a state that the cluster had then.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_backup::{
    BackupError,
    archive::{Accuracy, Archive, ArchiveError},
};
use kvraft_base::{Index, LeaseId, Prng, Revision};
use kvraft_kv::{
    AuthRequest, CompactRequest, DeleteRangeRequest, MetadataUpdate, Password, Permission,
    PermissionKind, PutRequest, Request, RequestOp, TxnRequest,
};
use kvraft_simdisk::SimDisk;

use super::cluster::{Backup, Cluster, State, enable_auth, restore_state};

const SEED_COUNT: u64 = 24;
const STEP_COUNT: u32 = 600;
/// The only lease id that is granted more than once.
const REUSED_LEASE: LeaseId = LeaseId(1);

/// How often each situation was checked.
type Coverage = BTreeMap<&'static str, u32>;

struct Run<'a> {
    prng: Prng,
    cluster: Cluster,
    folder: SimDisk,
    backup: Option<Backup>,
    /// The newest revision that an append has acknowledged.
    durable: Revision,
    coverage: &'a mut Coverage,
}

#[test]
fn restored_states_match_the_model() {
    let mut coverage = Coverage::new();
    for seed in 0..SEED_COUNT {
        println!("seed {seed}");
        let prng = Prng::new(seed);
        let mut cluster = Cluster::new();
        let folder = SimDisk::default();
        if seed.is_multiple_of(2) {
            enable_auth(&mut cluster);
        }
        let durable = Revision(0);
        let coverage = &mut coverage;
        let mut run = Run { prng, cluster, folder, backup: None, durable, coverage };
        (0..STEP_COUNT).for_each(|_| run.step());
        run.check_final_state();
        for _ in 0..15 {
            run.check_random_revision();
            run.check_random_time();
        }
    }
    println!("{coverage:?}");
    let situations = ["crash", "compacted", "exact", "gap", "auth gap", "auth on", "time"];
    for situation in situations {
        assert!(coverage.get(situation).is_some_and(|count| *count >= 10), "{situation}");
    }
}

impl Run<'_> {
    fn count(&mut self, situation: &'static str) {
        *self.coverage.entry(situation).or_default() += 1;
    }

    fn step(&mut self) {
        match self.prng.below(200) {
            0..100 => {
                let request = self.draw_request();
                self.cluster.apply(request);
            }
            100..103 => self.cluster.restart(),
            103..105 => self.cluster.now_ms += 5000,
            105..109 => self.folder.set_crash_point(self.prng.between(1, 12)),
            // Kill the backup process. Its unsynced data stays in the page cache.
            109..112 => self.backup = None,
            _ if self.backup.is_none() && self.prng.chance(3, 4) => {}
            _ => {
                if let Err(error) = self.step_backup() {
                    assert!(self.folder.has_lost_power(), "{error}");
                    self.lose_power();
                }
            }
        }
    }

    fn step_backup(&mut self) -> Result<(), BackupError> {
        let cluster = &mut self.cluster;
        let folder = &self.folder;
        let mut backup = self.backup.take().map_or_else(|| Backup::open(cluster, folder), Ok)?;
        match self.prng.below(100) {
            0..28 => backup.poll(cluster),
            // Simulate a server that no longer has the recent metadata changes, and therefore sends
            // all metadata.
            28..30 => {
                let update = MetadataUpdate { index: Index::ZERO, ..cluster.poll(Index::ZERO) };
                backup.sequencer.add_update(update, cluster.now_ms)?;
            }
            30..60 if !backup.watch(cluster, self.prng.one_of(&[1, 3, 100])) => {
                backup = Backup::start(cluster, folder, Some(backup))?;
                *self.coverage.entry("compacted").or_default() += 1;
            }
            30..60 => {}
            60..62 => cluster.save_base(folder)?,
            _ if !has_usable_base(folder) => cluster.save_base(folder)?,
            _ => backup.write()?,
        }
        self.durable = backup.writer.place().revision;
        self.backup = Some(backup);
        Ok(())
    }

    fn lose_power(&mut self) {
        self.backup = None;
        self.folder = crate::crash(&self.folder, &mut self.prng);
        if has_usable_base(&self.folder) {
            let archive = Archive::open(&self.folder).expect("the disk works");
            let newest = archive.choose(None).expect("a crash is not damage").revision();
            assert!(newest >= self.durable, "{newest} is before {}", self.durable);
            self.check_revision(None);
            self.count("crash");
        }
    }

    fn check_final_state(&mut self) {
        self.lose_power();
        let cluster = &mut self.cluster;
        let folder = &self.folder;
        let mut backup = Backup::open(cluster, folder).expect("the disk works");
        if !backup.watch(cluster, 0) {
            backup = Backup::start(cluster, folder, Some(backup)).expect("the disk works");
        }
        backup.catch_up(cluster);
        if !has_usable_base(folder) {
            cluster.save_base(folder).expect("the disk works");
        }
        let archive = Archive::open(folder).expect("the disk works");
        let newest = restore_state(folder, &archive.choose(None).expect("nothing is missing"));
        assert_eq!(&newest.expect("it is exact"), cluster.state_at(cluster.now_ms));
    }

    fn check_random_revision(&mut self) {
        let archive = Archive::open(&self.folder).expect("the disk works");
        let newest = self.cluster.kv.revision().0.cast_unsigned();
        let revision = Revision(self.prng.between(1, newest).cast_signed());
        let unbroken_after = archive.unbroken_after(Revision(0)).expect("the disk works");
        let is_covered = archive.bases().iter().any(|it| (unbroken_after..=revision).contains(it));
        match archive.choose(Some(revision)) {
            Ok(_) => self.check_revision(Some(revision)),
            Err(error) => assert!(!is_covered, "{error}"),
        }
    }

    fn check_revision(&mut self, revision: Option<Revision>) {
        let archive = Archive::open(&self.folder).expect("the disk works");
        let mut chosen = archive.choose(revision).expect("it is in the backup");
        assert!(revision.is_none_or(|revision| revision == chosen.revision()));
        let history = self.cluster.history.iter().map(|(_, state)| state);
        let states: Vec<&State> = history.filter(|it| it.revision == chosen.revision()).collect();
        let restored = restore_state(&self.folder, &chosen);
        let situation = match chosen.accuracy() {
            Accuracy::Exact => {
                let restored = restored.expect("it is exact");
                assert!(states.contains(&&restored), "{restored:#?} is not among {states:#?}");
                "exact"
            }
            Accuracy::Gap { has_auth_changed: false, .. } => {
                let restored = restored.expect("users are known");
                assert_eq!((&restored.keys, &restored.auth), (&states[0].keys, &states[0].auth));
                for id in restored.leases.keys().filter(|id| **id != REUSED_LEASE) {
                    assert!(states.iter().any(|it| it.leases.contains_key(id)), "lease {id}");
                }
                "gap"
            }
            Accuracy::Gap { has_auth_changed: true, .. } => {
                let error = restored.expect_err("users are unknown");
                assert!(matches!(error, BackupError::Archive(ArchiveError::UnknownAuth { .. })));
                chosen.accept_approximate_auth();
                let restored = restore_state(&self.folder, &chosen).expect("it was accepted");
                assert_eq!(restored.keys, states[0].keys);
                "auth gap"
            }
            Accuracy::Legacy => panic!("this build wrote the folder"),
        };
        self.count(situation);
    }

    fn check_random_time(&mut self) {
        let archive = Archive::open(&self.folder).expect("the disk works");
        // Pick a time near a request, because uniform times would mostly fall into the long pauses.
        let (request_ms, _) = self.prng.pick(&self.cluster.history).expect("it is not empty");
        let wall_ms = request_ms + self.prng.one_of(&[0, 5, 10, 30, 2500]);
        let chosen = match archive.choose_at(wall_ms) {
            Ok(chosen) => chosen,
            Err(BackupError::Archive(
                ArchiveError::Time(_)
                | ArchiveError::TooEarly { .. }
                | ArchiveError::Missing { .. },
            )) => return self.count("time refused"),
            Err(error) => panic!("{error}"),
        };
        let mark = chosen.mark().expect("a time selects a mark");
        let restored = restore_state(&self.folder, &chosen).expect("a mark is exact");
        assert_eq!(&restored, self.cluster.state_at(mark.wall_ms));
        let wanted = self.cluster.state_at(wall_ms);
        let is_same = (&wanted.keys, &wanted.auth) == (&restored.keys, &restored.auth);
        assert!(mark.wall_ms <= wall_ms);
        assert!(is_same || wall_ms - mark.wall_ms <= 3000);
        self.count(if restored.auth[0].contains("true") { "auth on" } else { "time" });
    }

    fn draw_request(&mut self) -> Request {
        let prng = &mut self.prng;
        let kv = &self.cluster.kv;
        let leases: Vec<LeaseId> = kv.leases().map(|(id, _)| id).collect();
        let lease = prng.pick(&leases).copied().unwrap_or(LeaseId::NONE);
        let key = |prng: &mut Prng| Bytes::from(format!("k{}", prng.below(8)));
        let put = PutRequest {
            key: key(prng),
            value: prng.next_u64().to_string().into(),
            lease: prng.one_of(&[LeaseId::NONE, lease]),
            ..PutRequest::default()
        };
        let range_end = if prng.chance(1, 3) { key(prng) } else { Bytes::new() };
        let delete = DeleteRangeRequest { key: key(prng), range_end, prev_kv: false };
        match prng.below(200) {
            0..70 => Request::Put(put),
            70..85 => Request::DeleteRange(delete),
            85..100 => {
                let success = vec![RequestOp::DeleteRange(delete), RequestOp::Put(put)];
                Request::Txn(TxnRequest { success, ..TxnRequest::default() })
            }
            100..125 => {
                let unique = kv.applied().index.0.cast_signed() + 1;
                let lease = prng.one_of(&[REUSED_LEASE, LeaseId(unique), LeaseId(-unique)]);
                Request::GrantLease { lease, ttl_s: prng.between(1, 50).cast_signed() }
            }
            125..135 => Request::RevokeLease { lease },
            135..145 => Request::TendLeases { left: Vec::new(), ended: vec![lease] },
            145..150 => {
                let left = vec![(lease, prng.one_of(&[500, u64::MAX]))];
                Request::TendLeases { left, ended: Vec::new() }
            }
            150..152 => {
                let revision = Revision(kv.revision().0 - prng.one_of(&[0, 1, 5]));
                Request::Compact(CompactRequest { revision, physical: false })
            }
            152..155 => Request::OpenSession { ttl_ms: 0 },
            _ => Request::Auth(draw_auth_request(prng)),
        }
    }
}

fn draw_auth_request(prng: &mut Prng) -> AuthRequest {
    let mut draw_name = || Bytes::from_static(prng.one_of(&["root", "root", "app"]).as_bytes());
    let name = draw_name();
    let role = draw_name();
    let hash = Bytes::from(prng.next_u64().to_string());
    let key = Bytes::from_static(b"k");
    let range_end = prng.one_of(&["", "l"]).into();
    match prng.below(19) {
        0..3 => AuthRequest::Enable { token_key: hash },
        3 => AuthRequest::Disable,
        4..7 => AuthRequest::AddUser { name, password: Password { hash, none: false } },
        7 => AuthRequest::DeleteUser { name },
        8 => AuthRequest::ChangePassword { name, hash },
        9..12 => AuthRequest::GrantRole { user: name, role },
        12 => AuthRequest::RevokeRole { user: name, role },
        13..15 => AuthRequest::AddRole { name },
        15 => AuthRequest::DeleteRole { name },
        16..18 => {
            let kind = prng.one_of(&[PermissionKind::Read, PermissionKind::Write]);
            let permission = Some(Permission { kind, key, range_end });
            AuthRequest::GrantPermission { role, permission }
        }
        _ => AuthRequest::RevokePermission { role, key, range_end },
    }
}

/// Whether the archive has a base (a full backup) after which the changes have no gap.
fn has_usable_base(folder: &SimDisk) -> bool {
    let Ok(archive) = Archive::open(folder) else { return false };
    let unbroken_after = archive.unbroken_after(Revision(0)).unwrap_or(Revision(i64::MAX));
    archive.bases().last().is_some_and(|base| *base >= unbroken_after)
}
