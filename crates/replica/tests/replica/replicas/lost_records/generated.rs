//! Damages the records of generated histories on a sole member, and compares it with a naive model.

use std::collections::BTreeSet;

use kvraft_base::{LeaseId, Prng};
use kvraft_kv::KeyValue;

use super::*;

/// Keys that differ in one or two bits, so that damage can turn one into another.
const KEYS: [&str; 6] = ["k0", "k1", "k2", "k3", "k4", "k5"];
const LEASE: LeaseId = LeaseId(7);

/// All changes in order. A tombstone has version 0.
#[derive(Default)]
struct Model {
    changes: Vec<KeyValue>,
    compacted: i64,
}

impl Model {
    fn get(&self, key: &str, revision: i64) -> Option<&KeyValue> {
        let is_match = |kv: &&KeyValue| kv.key == key && kv.mod_revision.0 <= revision;
        self.changes.iter().rfind(is_match).filter(|kv| kv.version > 0)
    }

    /// Puts or deletes each of `keys`, in one transaction.
    fn write(&mut self, group: &mut Group, prng: &mut Prng, keys: BTreeSet<&str>) {
        let mod_revision = Revision(group.kv(A).revision().0 + 1);
        let mut success = Vec::new();
        for name in keys {
            let before = self.get(name, i64::MAX);
            let key = name.to_owned().into();
            let mut kv = KeyValue { key, mod_revision, ..Default::default() };
            if before.is_some() && prng.chance(1, 4) {
                success.push(RequestOp::DeleteRange(delete(name)));
            } else {
                let value = format!("<{name} at {mod_revision}>");
                kv.create_revision = before.map_or(mod_revision, |kv| kv.create_revision);
                kv.version = before.map_or(1, |kv| kv.version + 1);
                kv.lease = if prng.chance(1, 3) { LEASE } else { LeaseId::NONE };
                success.push(RequestOp::Put(PutRequest { lease: kv.lease, ..put(name, &value) }));
                kv.value = value.into();
            }
            self.changes.push(kv);
        }
        apply(group, Request::Txn(TxnRequest { success, ..Default::default() }));
    }

    fn compact(&mut self, group: &mut Group, revision: i64) {
        if revision > self.compacted {
            self.compacted = revision;
            compact(group, revision);
        }
    }

    /// Checks that every read is right, or fails because it needs one of `damaged`.
    fn check(&self, group: &mut Group, damaged: &[KeyValue]) {
        for revision in self.compacted.max(1)..=group.kv(A).revision().0 {
            for (key, keys_only) in KEYS.into_iter().flat_map(|key| [(key, false), (key, true)]) {
                let mut expected = self.get(key, revision).cloned();
                match read(group, RangeRequest { keys_only, ..range(key, revision) }) {
                    Ok(response) => {
                        if keys_only && let Some(kv) = &mut expected {
                            kv.value.clear();
                        }
                        assert_eq!(response.kvs, Vec::from_iter(expected), "{key} at {revision}");
                    }
                    Err(_) => assert!(expected.is_some_and(|kv| damaged.contains(&kv)), "{key}"),
                }
            }
            let all =
                RangeRequest { range_end: "l".into(), count_only: true, ..range("k", revision) };
            let live = KEYS.into_iter().filter_map(|key| self.get(key, revision));
            assert_eq!(read(group, all).unwrap().count, live.count() as i64);
        }
    }
}

fn generate(prng: &mut Prng) -> (Group, Model) {
    let mut group = Group::alone(if prng.chance(1, 2) { in_memory } else { on_disk });
    let mut model = Model::default();
    release_journals(&mut group, &[A]);
    apply(&mut group, Request::GrantLease { lease: LEASE, ttl_s: 3600 });
    for _ in 0..prng.between(2, 30) {
        let count = prng.between(1, 4);
        let keys = (0..count).map(|_| *prng.pick(&KEYS).unwrap()).collect();
        model.write(&mut group, prng, keys);
        if prng.chance(1, 10) {
            let revision = group.kv(A).revision().0 - prng.below(4).cast_signed();
            model.compact(&mut group, revision);
        }
    }
    write(&mut group, "other", &"o".repeat(100));
    wait(&mut group, MILLISECOND * 30);
    (group, model)
}

/// Damages a put. Returns whether only one bit was flipped, or `None` if it is not stored.
fn damage(group: &Group, prng: &mut Prng, kv: &KeyValue) -> Option<bool> {
    let row = kv.encode();
    let size = row.len() as u64;
    let masks: Vec<(u64, u8)> = match prng.below(5) {
        0 => vec![(prng.below(size), 1 << prng.below(8))],
        // The last byte of the key.
        1 => vec![(3, prng.between(1, 7).to_le_bytes()[0])],
        2 => vec![(3, prng.between(1, 7).to_le_bytes()[0]), (size - 4, 0xff)],
        3 => vec![(prng.below(size), prng.between(1, 255).to_le_bytes()[0])],
        _ => (0..).zip(row.iter().copied()).skip(prng.below(size).try_into().unwrap()).collect(),
    };
    let found = find(group, A, &row);
    for (path, offset) in &found {
        masks.iter().for_each(|(at, mask)| _ = group.disks[&A].damage(path, offset + at, *mask));
    }
    let flipped_count: u32 = masks.iter().map(|(_, mask)| mask.count_ones()).sum();
    (!found.is_empty()).then_some(flipped_count == 1)
}

/// Returns whether the server served with lost records, or `None` if it exited.
fn run(seed: u64) -> Option<bool> {
    let prng = &mut Prng::new(seed);
    let (mut group, mut model) = generate(prng);
    let mut damaged = Vec::new();
    let mut is_identifiable = true;
    for _ in 0..prng.between(1, 3) {
        let kv = prng.pick(&model.changes).unwrap().clone();
        if let Some(is_one_bit) = damage(&group, prng, &kv) {
            is_identifiable &= is_one_bit;
            damaged.push(kv);
        }
    }
    let maybe_restart = |group: &mut Group, is_wanted: bool| {
        if is_wanted && !restart(group) {
            assert!(!is_identifiable && group.fatals.is_empty(), "{:?}", group.fatals);
            return None;
        }
        // A pass of the scrubber finds all damage.
        wait(group, MILLISECOND * 250);
        Some(())
    };
    maybe_restart(&mut group, prng.chance(2, 3))?;
    model.check(&mut group, &damaged);
    let named = lost(&group);
    for record in named.as_slice() {
        let is_named = |kv: &KeyValue| kv.key == record.key && kv.mod_revision == record.revision;
        assert!(damaged.iter().any(is_named), "{record:?}");
        if record.obsolete_at.is_none() {
            model.write(&mut group, prng, [str::from_utf8(&record.key).unwrap()].into());
        }
    }
    maybe_restart(&mut group, prng.chance(1, 2))?;
    model.check(&mut group, &damaged);
    for record in lost(&group).as_slice() {
        model.compact(&mut group, record.obsolete_at.unwrap().0);
    }
    if !named.as_slice().is_empty() {
        assert_removed(&mut group);
    }
    model.check(&mut group, &[]);
    assert!(restart(&mut group));
    model.check(&mut group, &[]);
    Some(!named.as_slice().is_empty())
}

#[test]
fn every_response_is_right_or_an_error_and_the_advice_removes_the_damage() {
    let outcomes = (0..kvraft_fuzzing::seed_count(800)).map(|seed| {
        println!("seed {seed}");
        run(seed)
    });
    let outcomes: Vec<_> = outcomes.collect();
    let count = |outcome| outcomes.iter().filter(|it| **it == outcome).count();
    let served_count = count(Some(true));
    let exited_count = count(None);
    println!("served {served_count}, exited {exited_count}");
    assert!(served_count > outcomes.len() / 4 && exited_count > outcomes.len() / 10);
}
