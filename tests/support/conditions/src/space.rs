//! Fills disks or quotas, and frees them as each system's guide describes.

use std::{fs, io, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use kvraft_base::Prng;
use kvraft_harness::output;
use kvraft_launcher::Member;
use kvraft_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RequestOp,
    StatusRequest, TxnRequest, alarm_request::AlarmAction, request_op::Request,
};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tokio::time::{Instant, sleep};

use crate::{
    System,
    cluster::{Cluster, call, call_within, volume},
    table::{Filler, Scope},
    workload::Workload,
};

const MIB: u64 = 1 << 20;
const DISK_SIZE_BYTES: u64 = 256 * MIB;
const QUOTA_BYTES: u64 = 40 * MIB;

/// The space that another program's file leaves. A failed write ends either system.
const REMAINDER_BYTES: u64 = 16 * MIB;

/// The duration of the load on a full disk. It covers several of kvraft's measurements.
const FULL_TIME: Duration = Duration::from_secs(4);

const QUOTA_KEY_SIZE_BYTES: usize = 4000;
const BATCH_KEY_COUNT: usize = 100;
/// The keys are spread evenly over this many prefixes.
const PREFIX_COUNT: u32 = 0x10000;

/// The key that is deleted last in etcd, whose quota counts the compacted revision's tombstones.
const LAST_KEY: &str = "last";

/// The longest time for filling, and for each step of freeing.
const STEP_TIME_MAX: Duration = Duration::from_secs(300);

/// The disks, and the keys that fill them.
#[derive(Clone, Copy, Debug)]
struct Shape {
    disk_bytes: u64,
    key_size_bytes: usize,
    value_size_bytes: usize,
    /// The keys under this many prefixes are deleted. They are spread over all files.
    deleted_count: u32,
    /// The bytes after which filling stops although puts succeed.
    size_bytes_max: u64,
}

impl Shape {
    fn of(filler: Filler) -> Self {
        let usual = Self {
            disk_bytes: DISK_SIZE_BYTES,
            key_size_bytes: QUOTA_KEY_SIZE_BYTES,
            value_size_bytes: 4,
            deleted_count: PREFIX_COUNT,
            size_bytes_max: u64::MAX,
        };
        match filler {
            Filler::OtherFiles(_) | Filler::Quota => usual,
            Filler::Keys { disk_mib, key_size_bytes } => {
                Self { disk_bytes: disk_mib * MIB, key_size_bytes, ..usual }
            }
            Filler::SmallFollower => Self {
                key_size_bytes: 20,
                value_size_bytes: 10_000,
                deleted_count: PREFIX_COUNT / 4 * 3,
                size_bytes_max: DISK_SIZE_BYTES + 64 * MIB,
                ..usual
            },
            Filler::Drawn(seed) => {
                let mut prng = Prng::new(seed);
                let sizes =
                    [(30, 8_000), (200, 0), (2_100, 0), (4_100, 0), (60, 600), (1_400, 1_400)];
                let (key_size_bytes, value_size_bytes) =
                    sizes[usize::try_from(seed).unwrap_or(0) % sizes.len()];
                // With long keys, the disk must be large enough for the index to move there.
                let disk_bytes =
                    (prng.between(256, 320) + if key_size_bytes > 1_000 { 400 } else { 0 }) * MIB;
                let deleted_count = PREFIX_COUNT / 4 * prng.one_of(&[2, 3, 4]);
                Self { disk_bytes, key_size_bytes, value_size_bytes, deleted_count, ..usual }
            }
        }
    }
}

/// Mounts small disks, or sets the quota.
pub(crate) fn limit(filler: Filler, cluster: &mut Cluster) -> Result<()> {
    match filler {
        Filler::OtherFiles(_) | Filler::Keys { .. } | Filler::Drawn(_) => {
            mount(cluster, Scope::All, &format!("size={}", Shape::of(filler).disk_bytes))
        }
        Filler::SmallFollower => {
            mount(cluster, Scope::All, "size=2g")?;
            mount(cluster, Scope::Follower, &format!("remount,size={DISK_SIZE_BYTES}"))
        }
        Filler::Quota => {
            cluster.add_flag(&format!("--quota-backend-bytes={QUOTA_BYTES}"));
            Ok(())
        }
    }
}

/// Enlarges the disks, so that members that could not start on them can be checked.
pub(crate) fn lift(filler: Filler, cluster: &Cluster) -> Result<()> {
    match filler {
        Filler::Quota => Ok(()),
        _ => mount(cluster, Scope::All, "remount,size=2g"),
    }
}

fn mount(cluster: &Cluster, scope: Scope, options: &str) -> Result<()> {
    affected(cluster, scope).try_for_each(|member| {
        let mut mount = Command::new("mount");
        output(mount.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(volume(member))).map(drop)
    })
}

/// Uses up the space, runs the load, frees the space, and waits until all members accept puts.
/// Members that exit are restarted once. The inner error means that puts do not resume.
pub(crate) async fn fill_and_free(
    filler: Filler,
    system: System,
    cluster: &mut Cluster,
    workload: &Workload,
) -> Result<Result<()>> {
    match filler {
        Filler::OtherFiles(scope) => fill_with_files(cluster, scope)?,
        _ => fill_with_keys(cluster, Shape::of(filler)).await?,
    }
    // kvraft rejects puts while it still has its reserve, and etcd continues until a write fails.
    workload.run_uncounted(&cluster.channels, FULL_TIME).await;
    if let Filler::OtherFiles(scope) = filler {
        affected(cluster, scope).try_for_each(|it| fs::remove_file(volume(it).join("other")))?;
    }
    let mut serving = cluster.indexes();
    serving.retain(|index| filler != Filler::SmallFollower || !Scope::Follower.includes(*index));
    let started = cluster.start_and_wait(&serving).await?;
    let resume = async {
        started?;
        if !matches!(filler, Filler::OtherFiles(_)) {
            let shape = Shape::of(filler);
            delete_and_compact(cluster, system, shape.deleted_count).await?;
            if system == System::Etcd {
                delete_last_key(cluster).await?;
                let is_empty = shape.deleted_count == PREFIX_COUNT;
                cluster
                    .retry(async |it: &Cluster| defragment_and_disarm(it, is_empty).await)
                    .await?;
            }
        }
        cluster.retry(put_to_all).await
    };
    Ok(resume.await.context("puts do not resume after following the guide"))
}

fn affected(cluster: &Cluster, scope: Scope) -> impl Iterator<Item = &Member> {
    cluster.servers.iter().enumerate().filter(move |it| scope.includes(it.0)).map(|it| it.1)
}

fn free_bytes(path: &Path) -> Result<u64> {
    Ok(statvfs(path).map(|disk| disk.f_bavail * disk.f_frsize)?)
}

fn fill_with_files(cluster: &Cluster, scope: Scope) -> Result<()> {
    for path in affected(cluster, scope).map(volume) {
        let free = free_bytes(path)?;
        ensure!(free <= DISK_SIZE_BYTES, "{} is not on a small disk", path.display());
        let size = free.saturating_sub(REMAINDER_BYTES);
        fallocate(fs::File::create(path.join("other"))?, FallocateFlags::empty(), 0, size)?;
    }
    Ok(())
}

/// Fills a member's small disk to the last byte.
pub(crate) fn exhaust(member: &Member) -> Result<()> {
    let mut file = fs::File::create(volume(member).join("other"))?;
    let mut zeros = io::Read::take(io::repeat(0), DISK_SIZE_BYTES);
    match io::copy(&mut zeros, &mut file) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(()),
        Err(error) => Err(error.into()),
        Ok(_) => bail!("{} is not on a small disk", member.name),
    }
}

/// Writes keys until a put is rejected for lack of space, or a member exits.
async fn fill_with_keys(cluster: &mut Cluster, shape: Shape) -> Result<()> {
    call(cluster.kv(0).put(PutRequest { key: LAST_KEY.into(), ..PutRequest::default() })).await?;
    let mut prng = Prng::new(0);
    let deadline = Instant::now() + STEP_TIME_MAX;
    let mut size_bytes = 0;
    while Instant::now() < deadline {
        size_bytes += (BATCH_KEY_COUNT * (shape.key_size_bytes + shape.value_size_bytes)) as u64;
        if size_bytes > shape.size_bytes_max {
            return Ok(());
        }
        let success = (0..BATCH_KEY_COUNT).map(|_| random_put(&mut prng, shape)).collect();
        let request = TxnRequest { success, ..TxnRequest::default() };
        let Err(error) = call(cluster.kv(0).txn(request)).await else { continue };
        if error.to_string().contains("space exceeded") || cluster.running() != cluster.indexes() {
            return Ok(());
        }
        sleep(Duration::from_millis(100)).await;
    }
    bail!("puts were not rejected for lack of space within {STEP_TIME_MAX:?}")
}

fn prefix(number: u32) -> Bytes {
    format!("fill/{number:05x}").into()
}

fn random_put(prng: &mut Prng, shape: Shape) -> RequestOp {
    let mut key = prefix(u32::try_from(prng.below(PREFIX_COUNT.into())).unwrap_or(0)).to_vec();
    let start = key.len();
    key.resize(shape.key_size_bytes, 0);
    prng.fill(&mut key[start..]);
    let put = PutRequest {
        key: key.into(),
        value: vec![7; shape.value_size_bytes].into(),
        ..PutRequest::default()
    };
    RequestOp { request: Some(Request::RequestPut(put)) }
}

/// Deletes the keys under `count` prefixes in one request. Only etcd may need smaller ranges.
async fn delete_and_compact(cluster: &mut Cluster, system: System, count: u32) -> Result<()> {
    let mut start = 0;
    let mut span = count;
    while start < count {
        let key = prefix(start);
        let range_end = prefix(start + span);
        let request = DeleteRangeRequest { key, range_end, prev_kv: false };
        let delete = async |cluster: &Cluster| match call_within(
            STEP_TIME_MAX,
            cluster.kv(0).delete_range(request.clone()),
        )
        .await
        {
            Err(error)
                if system == System::Etcd && span > 1 && error.to_string().contains("space") =>
            {
                Ok(None)
            }
            deleted => Ok(Some(deleted?.header.context("no header")?.revision)),
        };
        let Some(revision) = cluster.retry(delete).await.context("deletion")? else {
            span /= 2;
            continue;
        };
        compact(cluster, revision).await?;
        start += span;
    }
    Ok(())
}

async fn delete_last_key(cluster: &mut Cluster) -> Result<()> {
    let request = DeleteRangeRequest { key: LAST_KEY.into(), ..DeleteRangeRequest::default() };
    let delete = async |cluster: &Cluster| call(cluster.kv(0).delete_range(request.clone())).await;
    let deleted = cluster.retry(delete).await.context("deletion")?;
    compact(cluster, deleted.header.context("no header")?.revision).await
}

async fn compact(cluster: &mut Cluster, revision: i64) -> Result<()> {
    let request = CompactionRequest { revision, physical: true };
    let compact = async |cluster: &Cluster| {
        let compacted = call_within(STEP_TIME_MAX, cluster.kv(0).compact(request)).await;
        match compacted {
            Err(error) if !error.to_string().contains("has been compacted") => Err(error),
            _ => Ok(()),
        }
    };
    cluster.retry(compact).await.context("compaction")
}

/// Fails while a member has not finished its compaction.
async fn defragment_and_disarm(cluster: &Cluster, is_empty: bool) -> Result<()> {
    for index in cluster.indexes() {
        let mut member = cluster.maintenance(index);
        call_within(STEP_TIME_MAX, member.defragment(DefragmentRequest {})).await?;
        let size = call(member.status(StatusRequest {})).await?.db_size.unsigned_abs();
        ensure!(!is_empty || size < QUOTA_BYTES / 4, "a defragmented database has {size} bytes");
    }
    let mut first = cluster.maintenance(0);
    for raised in call(first.alarm(AlarmRequest::default())).await?.alarms {
        let action = AlarmAction::Deactivate.into();
        let request = AlarmRequest { action, member_id: raised.member_id, alarm: raised.alarm };
        call(first.alarm(request)).await?;
    }
    Ok(())
}

async fn put_to_all(cluster: &Cluster) -> Result<()> {
    for index in cluster.indexes() {
        let request = PutRequest { key: "resumed".into(), ..PutRequest::default() };
        call(cluster.kv(index).put(request)).await?;
    }
    Ok(())
}
