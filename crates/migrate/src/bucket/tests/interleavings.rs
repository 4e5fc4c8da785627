//! Interleaves writers and readers of both formats, before and after each of their requests.
//!
//! Each commit appends a unique byte to one file. The judge knows nothing about the protocol: all
//! states that were ever acknowledged or read must be prefixes of one sequence, and an operation
//! must see every state that was returned before it began.

use std::{cell::RefCell, collections::BTreeSet};

use anyhow::Result;
use futures::{FutureExt as _, future::LocalBoxFuture};
use kvraft_base::Prng;
use object_store::{PutMode, memory::InMemory};

use super::{CLUSTER, bucket, connect, faulty::Faulty, keys, legacy};
use crate::bucket::{
    Store, block_on,
    commits::{Committer, KEPT_COUNT, Newest, Pruner, revoke_tokens},
    manifest::Manifest,
    receipts,
};

const COMMIT_COUNT: usize = 8;
const PROCESS_COUNT: usize = 24;
const REFUSALS: [&str; 3] = ["injected failure", "another process", "needs a newer kvraft"];

#[derive(Default)]
struct Judge {
    longest: RefCell<Vec<u8>>,
    last_byte: RefCell<u8>,
    epochs: RefCell<BTreeSet<u64>>,
}

impl Judge {
    fn begin(&self) -> usize {
        self.longest.borrow().len()
    }

    fn observe(&self, length_at_begin: usize, manifest: Option<&Manifest>) {
        let state = manifest.and_then(|it| it.files.get("log")).map_or(&[][..], |it| &it.tail[..]);
        let mut longest = self.longest.borrow_mut();
        assert!(state.len() >= length_at_begin, "stale: {state:?} after {longest:?}");
        if !longest.starts_with(state) {
            assert!(state.starts_with(&longest), "forked: {state:?} and {longest:?}");
            *longest = state.to_vec();
        }
    }

    fn append(&self, manifest: &mut Manifest) {
        let byte = self.last_byte.replace_with(|last| *last + 1);
        manifest.files.entry("log".into()).or_default().tail.push(byte);
    }

    /// Objects are named after their epoch, so no two writers may share one.
    fn on_takeover(&self, length_at_begin: usize, first: &Manifest) {
        self.observe(length_at_begin, Some(first));
        assert!(self.epochs.borrow_mut().insert(first.epoch), "epoch {} is shared", first.epoch);
    }
}

async fn write(store: Store, judge: &Judge) -> Result<()> {
    let begin = judge.begin();
    let newest = Newest::read(&store).await?.unwrap_or_else(|| Newest::unused(CLUSTER));
    let (mut committer, mut manifest) = Committer::take_over(&store, newest).await?;
    judge.on_takeover(begin, &manifest);
    receipts::create(&store, committer.number).await?;
    let mut pruner = Pruner::new(&manifest);
    for _ in 0..COMMIT_COUNT {
        let begin = judge.begin();
        judge.append(&mut manifest);
        committer.commit(&store, &mut manifest).await?;
        judge.observe(begin, Some(&manifest));
        pruner.prune(&store, committer.number).await?;
    }
    Ok(())
}

async fn write_legacy(store: Store, judge: &Judge) -> Result<()> {
    let begin = judge.begin();
    let (mut manifest, mode) = match legacy::read(&store).await? {
        Some((manifest, version)) => (manifest, PutMode::Update(version)),
        None => (Manifest::default(), PutMode::Create),
    };
    manifest.epoch += 1;
    let mut version = legacy::commit(&store, &mut manifest, mode).await?;
    judge.on_takeover(begin, &manifest);
    for _ in 0..COMMIT_COUNT {
        let begin = judge.begin();
        judge.append(&mut manifest);
        version = legacy::commit(&store, &mut manifest, PutMode::Update(version)).await?;
        judge.observe(begin, Some(&manifest));
    }
    Ok(())
}

async fn read(store: Store, judge: &Judge, is_legacy: bool) -> Result<()> {
    for _ in 0..4 {
        let begin = judge.begin();
        let found = match is_legacy {
            true => legacy::read(&store).await?.map(|(manifest, _)| manifest),
            false => Newest::read(&store).await?.map(|newest| newest.manifest),
        };
        judge.observe(begin, found.as_ref());
        if let Some(found) = found.filter(|it| !it.is_legacy()) {
            assert_eq!(receipts::find_lost_manifest(&store, found.number).await?, None);
        }
    }
    Ok(())
}

fn start(kind: u64, store: Store, judge: &Judge) -> LocalBoxFuture<'_, Result<()>> {
    match kind {
        0 | 1 => write_legacy(store, judge).boxed_local(),
        2..6 => write(store, judge).boxed_local(),
        6 => async move { Ok(revoke_tokens(&store, u64::MAX).await?) }.boxed_local(),
        _ => read(store, judge, kind == 7).boxed_local(),
    }
}

async fn run(seed: u64, refusals: &mut BTreeSet<&str>) {
    let (objects, store) = bucket();
    let mut prng = Prng::new(seed);
    let judge = Judge::default();
    let mut links = Vec::new();
    let mut processes = Vec::new();
    while links.len() < PROCESS_COUNT || !processes.is_empty() {
        if links.len() < PROCESS_COUNT && processes.len() < 5 {
            let link = Faulty::new(&objects, prng.next_u64());
            link.faults.lock().request_count_max = prng.between(1, 120);
            processes.push(start(prng.below(11), connect(&link), &judge));
            links.push(link);
        }
        // During a long burst, one process takes over and prunes while the others are paused.
        let index = usize::try_from(prng.below(processes.len() as u64)).unwrap();
        let step_count_max = prng.one_of(&[2, 12, 12, 100]);
        let mut steps = 0..prng.between(1, step_count_max);
        if let Some(outcome) = steps.find_map(|_| processes[index].as_mut().now_or_never()) {
            drop(processes.swap_remove(index));
            if let Err(error) = outcome {
                let refusal = REFUSALS.into_iter().find(|it| error.to_string().contains(it));
                refusals.insert(refusal.unwrap_or_else(|| panic!("{error:#}")));
            }
        }
        for link in &links {
            if !prng.chance(1, 3) {
                continue;
            }
            let delayed = link.faults.lock().delayed.pop();
            if let Some(request) = delayed {
                request.await;
            }
        }
    }
    check_cleanup(&objects, &store, &judge).await;
}

/// Asserts that a writer can continue, and deletes what earlier ones have left.
async fn check_cleanup(objects: &InMemory, store: &Store, judge: &Judge) {
    write(store.clone(), judge).await.unwrap();
    let last = Newest::read(store).await.unwrap().unwrap().manifest;
    let mut found = keys(objects);
    // A failed takeover may have left a token with this writer's epoch, which the next one deletes.
    found.retain(|key| !key.contains(&format!("tokens/{}-", last.epoch)));
    assert_eq!(found.len() as u64, KEPT_COUNT + 2, "manifests, marker and receipt: {found:?}");
    write(store.clone(), judge).await.unwrap();
    assert_eq!(keys(objects).len(), found.len() + 1, "{:?}", keys(objects));
}

#[test]
fn commits_are_linearizable_despite_pruning_faults_and_older_builds() {
    let mut refusals = BTreeSet::new();
    for seed in 0..kvraft_fuzzing::seed_count::<u64>(3600) {
        println!("seed {seed}");
        block_on(run(seed, &mut refusals));
    }
    assert_eq!(refusals, REFUSALS.into());
}
