//! Generates random faults: their times, targets, intensities and repairs.

mod leaders;

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Prng};
use kvraft_simdisk::ChangePoint;
use leaders::draw_usurp;

use super::{
    Build, CoordinatorFault, DISK_RESERVE_BYTES, Decay, Fault, FaultKind, MemberChange,
    MemberChoice, Part, RunConfig, Target, TimedFault,
};
use crate::{
    clock::RATE_PPM,
    network::{Endpoint, Partition},
};

/// A fault and its repair, if it needs one.
type FaultWithRepair = (Fault, Option<Fault>);

/// Generates all faults of one kind for a run, using that kind's own generator.
pub(super) fn draw_kind(
    config: &RunConfig,
    prng: &mut Prng,
    kind: FaultKind,
    faults: &mut Vec<TimedFault>,
) {
    // These kinds are part of the network configuration, and need no timed faults.
    if matches!(
        kind,
        FaultKind::Loss | FaultKind::Duplicate | FaultKind::Reorder | FaultKind::Corrupt
    ) {
        return;
    }
    let needs_clients =
        matches!(kind, FaultKind::ClientCut | FaultKind::ClientCrash | FaultKind::ClientPause);
    if needs_clients && config.client_count == 0 {
        return;
    }
    if is_decay(kind) && config.server_count < 2 {
        return; // There is no peer to repair the damage from.
    }
    // The frequency of a kind varies between runs.
    let rarity = prng.one_of(&[1, 2, 6]);
    let interval = config.fault_interval_mean * (rarity * kind.rarity());
    let mut at = config.faults_from;
    loop {
        at = at + prng.duration(Duration::from_nanos(1), interval * 2);
        if config.faults_until <= at {
            return;
        }
        let repaired_at =
            at + prng.duration(config.repair_after_max / 100, config.repair_after_max);
        let mut push = |at: Instant, fault| {
            if at < config.faults_until {
                faults.push(TimedFault { at, fault });
            }
        };
        if kind == FaultKind::Rolling {
            let pause = repaired_at.since(at) / 4;
            for (number, server) in (0..).zip(config.servers()) {
                let down = at + pause * 2 * number;
                push(down, Fault::Kill(Target::Server(server)));
                push(down + pause, Fault::Restart(Target::Server(server)));
            }
        } else if kind == FaultKind::Usurp {
            draw_usurp(config, prng, at, repaired_at).into_iter().for_each(|(at, it)| push(at, it));
        } else if kind == FaultKind::ColdRot {
            push(at, Fault::ColdRot { draw: prng.next_u64() });
            // Sometimes restart all servers. That empties their caches, so they all read their
            // damaged records at the same time.
            if prng.chance(1, 6) {
                push(at + Duration::from_nanos(1), Fault::Kill(Target::All));
                push(repaired_at, Fault::Restart(Target::All));
            }
        } else if kind == FaultKind::Wipe && prng.chance(1, OUTAGE_ONE_IN) {
            outage(at).into_iter().for_each(|(at, it)| push(at, it));
            at = at + OUTAGE_TIME;
        } else if kind == FaultKind::ClientCut {
            for (fault, repair) in draw_client_cut(config, prng) {
                push(at, fault);
                push(repaired_at, repair);
            }
        } else if matches!(kind, FaultKind::Regrow | FaultKind::Upgrade) {
            let draw = if kind == FaultKind::Regrow { draw_regrow } else { draw_upgrade };
            draw(config, prng, at).into_iter().for_each(|timed| push(timed.at, timed.fault));
            return; // At most once per run.
        } else {
            let (fault, repair) = draw_fault(config, prng, kind);
            push(at, fault);
            if let Some(repair) = repair {
                push(repaired_at, repair);
            }
        }
        at = at.max(repaired_at);
    }
}

fn is_decay(kind: FaultKind) -> bool {
    use FaultKind as K;
    matches!(kind, K::Rot | K::ColdRot | K::Misdirect | K::LostWrite | K::Misread)
}

/// Generates one fault of a kind that consists of a single event.
fn draw_fault(config: &RunConfig, prng: &mut Prng, kind: FaultKind) -> FaultWithRepair {
    use FaultKind as K;
    let lasts = |prng: &mut Prng| prng.duration(Duration::from_millis(1), config.repair_after_max);
    match kind {
        K::Crash => break_target(config, prng, Fault::Crash, Fault::Restart),
        K::Power => (Fault::Crash(Target::All), Some(Fault::Restart(Target::All))),
        K::Kill => break_target(config, prng, Fault::Kill, Fault::Restart),
        K::Stop => break_target(config, prng, Fault::Stop, Fault::Restart),
        K::Pause => break_target(config, prng, Fault::Pause, Fault::Resume),
        K::Suspend => break_target(config, prng, Fault::Suspend, Fault::Resume),
        K::Disconnect => break_target(config, prng, Fault::Disconnect, Fault::Reconnect),
        K::StaleLeader => (Fault::Sleep(Target::Leader), None),
        K::Jump => break_jump(config, prng),
        K::Drift => break_drift(config, prng),
        K::Fuse
        | K::Ambush
        | K::Slow
        | K::Stall
        | K::SyncError
        | K::FalseClean
        | K::WriteError
        | K::Full
        | K::NearlyFull => break_disk(config, prng, kind),
        K::Rot => break_rot(config, prng, Decay::Flip),
        K::Misdirect => break_rot(config, prng, Decay::Misdirect),
        K::Misread => break_rot(config, prng, Decay::Misread),
        K::LostWrite => break_rot(config, prng, Decay::Lose),
        K::TruncateJournal => {
            let server = draw_server(config, prng);
            (Fault::TruncateJournal { server, draw: prng.next_u64() }, None)
        }
        K::ReadError => break_read(config, prng),
        K::Partition => break_partition(config, prng),
        K::Block | K::Clog | K::Lag | K::Throttle => break_link(config, prng, kind),
        K::ClientCrash => {
            (Fault::ClientCrash { client: draw_client(config, prng), down: lasts(prng) }, None)
        }
        K::ClientPause => {
            (Fault::ClientPause { client: draw_client(config, prng), lasts: lasts(prng) }, None)
        }
        K::Members => break_members(prng),
        K::Transfer => (Fault::Transfer(prng.chance(1, 2).then(|| MemberChoice::draw(prng))), None),
        K::Replace => (Fault::Replace(MemberChoice::draw(prng)), None),
        K::Wipe => break_volume(config, prng),
        K::Coordinator => break_coordinator(config, prng),
        K::Rolling | K::Regrow | K::Usurp | K::Upgrade | K::ClientCut | K::ColdRot => {
            unreachable!("{kind} consists of several faults")
        }
        K::Loss | K::Duplicate | K::Reorder | K::Corrupt => unreachable!("{kind} is not an event"),
    }
}

fn break_disk(config: &RunConfig, prng: &mut Prng, kind: FaultKind) -> FaultWithRepair {
    let target = draw_target(config, prng);
    let repaired = repair_target(target);
    let full = |left_bytes| (Fault::Full { target, left_bytes }, Some(Fault::Space(repaired)));
    match kind {
        FaultKind::Fuse => {
            let most = *prng.pick(&[4, 30, 300]).unwrap_or(&30);
            let change_count = prng.between(1, most);
            (Fault::Fuse { target, change_count }, Some(Fault::Restart(repaired)))
        }
        FaultKind::Ambush => {
            let point = prng.one_of(&ChangePoint::ALL);
            // Directory operations are rarer than writes and syncs, so use a lower count for them.
            let most = if matches!(point, ChangePoint::Write | ChangePoint::Sync) { 20 } else { 2 };
            let change_count = prng.between(1, most);
            (Fault::Ambush { target, point, change_count }, Some(Fault::Restart(repaired)))
        }
        FaultKind::Slow => {
            let factor_max = prng.one_of(&[5, 50]);
            let factor = prng.between(2, factor_max);
            (Fault::Slow { target, factor }, Some(Fault::Slow { target: repaired, factor: 1 }))
        }
        FaultKind::Stall if prng.chance(1, 4) => {
            (Fault::Hang(target), Some(Fault::Unhang(repaired)))
        }
        FaultKind::Stall => {
            let lasts = prng.duration(Duration::from_millis(10), STALL_MAX);
            (Fault::Stall { target, lasts }, None)
        }
        FaultKind::SyncError => (Fault::SyncError { target, sync_count: prng.between(1, 8) }, None),
        FaultKind::FalseClean => {
            (Fault::FalseClean { target, sync_count: prng.between(1, 8) }, None)
        }
        FaultKind::WriteError => {
            (Fault::WriteError { target, write_count: prng.between(1, 30) }, None)
        }
        FaultKind::Full => full(prng.below(20_000)),
        // Leave free space near the size of the reserve, so that some servers are barely affected.
        FaultKind::NearlyFull => {
            full(prng.between(DISK_RESERVE_BYTES / 4, DISK_RESERVE_BYTES * 3 / 2))
        }
        _ => unreachable!("{kind} is not a disk fault"),
    }
}

/// Picks the leader with probability 2/5, otherwise a random server.
fn draw_target(config: &RunConfig, prng: &mut Prng) -> Target {
    if prng.chance(2, 5) { Target::Leader } else { Target::Server(draw_server(config, prng)) }
}

fn draw_server(config: &RunConfig, prng: &mut Prng) -> MemberId {
    MemberId(prng.between(1, config.server_count + config.newcomer_count))
}

/// Returns the target of a repair. A fault on the leader is repaired on all servers, since the
/// leader may have changed.
fn repair_target(target: Target) -> Target {
    match target {
        Target::Server(_) => target,
        Target::Leader | Target::All => Target::All,
    }
}

/// Returns a fault on a randomly chosen target, and its repair.
fn break_target(
    config: &RunConfig,
    prng: &mut Prng,
    fault: fn(Target) -> Fault,
    repair: fn(Target) -> Fault,
) -> FaultWithRepair {
    let target = draw_target(config, prng);
    (fault(target), Some(repair(repair_target(target))))
}

fn break_partition(config: &RunConfig, prng: &mut Prng) -> FaultWithRepair {
    let server = draw_server(config, prng);
    let partition = match prng.below(7) {
        0 => Partition::Isolate(server),
        1 => Partition::Deaf(server),
        2 => Partition::Mute(server),
        3 => Partition::Split(draw_side(config, prng)),
        4 => Partition::OneWay(draw_side(config, prng)),
        5 => Partition::Ring,
        _ => Partition::Bridge(server),
    };
    (Fault::Partition(partition), Some(Fault::Heal))
}

/// Picks at least one server, and never all unless there is only one.
fn draw_side(config: &RunConfig, prng: &mut Prng) -> Vec<MemberId> {
    let mut servers = config.servers();
    let side_count = prng.between(1, (config.server_count - 1).max(1));
    while side_count < servers.len() as u64 {
        let out = prng.below(servers.len() as u64);
        servers.remove(usize::try_from(out).expect("an index into `servers` fits in usize"));
    }
    servers
}

fn break_link(config: &RunConfig, prng: &mut Prng, kind: FaultKind) -> FaultWithRepair {
    let from = draw_server(config, prng);
    let distance = prng.between(1, (config.server_count - 1).max(1));
    let to = MemberId(1 + (from.0 - 1 + distance) % config.server_count);
    let from = Endpoint::Server(from);
    let to = Endpoint::Server(to);
    match kind {
        FaultKind::Block => (Fault::Block { from, to }, Some(Fault::Unblock { from, to })),
        FaultKind::Clog => {
            let lasts = prng.duration(Duration::from_millis(1), config.repair_after_max);
            (Fault::Clog { from, to, lasts }, None)
        }
        FaultKind::Lag => {
            let mean = prng.duration(Duration::from_millis(1), LAG_MAX);
            (Fault::Lag { from, to, mean }, Some(Fault::Lag { from, to, mean: Duration::ZERO }))
        }
        // At best, the bandwidth is slightly too low for the traffic; at worst, it barely carries
        // the heartbeats. Excess frames queue for a long time or are dropped at once.
        FaultKind::Throttle => {
            let rate_bytes_max = prng.one_of(&[5_000, 200_000]);
            let rate_bytes = prng.between(500, rate_bytes_max);
            let queue_bytes = prng.one_of(&[0, 500, 10_000, 1 << 20]);
            let fault = Fault::Throttle { from, to, rate_bytes, queue_bytes };
            (fault, Some(Fault::Unthrottle { from, to }))
        }
        _ => unreachable!("{kind} is not a link fault"),
    }
}

fn draw_client(config: &RunConfig, prng: &mut Prng) -> u64 {
    prng.between(1, config.client_count.max(1))
}

/// Cuts a client off from some servers, in both directions or in one: only responses are lost, or
/// only requests.
fn draw_client_cut(config: &RunConfig, prng: &mut Prng) -> Vec<(Fault, Fault)> {
    let client = Endpoint::Client(draw_client(config, prng));
    let shape = prng.below(3);
    let mut cuts = Vec::new();
    for server in draw_side(config, prng) {
        let server = Endpoint::Server(server);
        for (from, to, other_shape) in [(client, server, 1), (server, client, 2)] {
            if shape != other_shape {
                cuts.push((Fault::Block { from, to }, Fault::Unblock { from, to }));
            }
        }
    }
    cuts
}

/// Steps the wall clock by up to a second, a minute or two hours, in either direction. There is no
/// repair.
fn break_jump(config: &RunConfig, prng: &mut Prng) -> FaultWithRepair {
    let most = prng.one_of(&[1_000, 60_000, 7_200_000]);
    let by_ms = prng.between(1, most).cast_signed();
    let by_ms = if prng.chance(1, 2) { by_ms } else { -by_ms };
    (Fault::Jump { target: draw_target(config, prng), by_ms }, None)
}

/// Draws a clock rate, from the slight drift of an inaccurate crystal to that of a starved machine.
fn break_drift(config: &RunConfig, prng: &mut Prng) -> FaultWithRepair {
    let (low, high) =
        prng.one_of(&[(999_500, 1_000_500), (800_000, 1_200_000), (250_000, 4_000_000)]);
    let low = low.max(config.drift_ppm.0);
    let high = high.min(config.drift_ppm.1);
    let target = draw_target(config, prng);
    let repaired = Fault::Drift { target: repair_target(target), rate_ppm: RATE_PPM };
    (Fault::Drift { target, rate_ppm: prng.between(low, high) }, Some(repaired))
}

/// Draws a disk corruption. One server is preferred, so that its disk is corrupted repeatedly.
/// Whether the other servers still have the data is checked when the fault is applied.
fn break_rot(config: &RunConfig, prng: &mut Prng, decay: Decay) -> FaultWithRepair {
    let often = MemberId(config.server_count);
    let server = if prng.chance(1, 2) { often } else { draw_server(config, prng) };
    let part = draw_part(prng);
    let fault = Fault::Rot { decay, server, part, draw: prng.next_u64() };
    (fault, Some(Fault::Restart(Target::Server(server))))
}

fn draw_part(prng: &mut Prng) -> Part {
    if prng.chance(1, 2) { Part::Journal } else { Part::Table }
}

fn break_read(config: &RunConfig, prng: &mut Prng) -> FaultWithRepair {
    if prng.chance(1, 2) {
        let target = draw_target(config, prng);
        return (Fault::ReadError { target, read_count: prng.between(1, 10) }, None);
    }
    let server = draw_server(config, prng);
    let part = draw_part(prng);
    let draw = prng.next_u64();
    // Half of the bad sectors never recover.
    let repair = draw.is_multiple_of(2).then_some(Fault::GoodSectors(Target::Server(server)));
    (Fault::BadSector { server, part, draw }, repair)
}

/// Draws a membership request: usually one change, but sometimes several at once, which needs joint
/// consensus.
fn break_members(prng: &mut Prng) -> FaultWithRepair {
    let count = prng.one_of(&[1, 1, 1, 2, 3, 4]);
    (Fault::Change((0..count).map(|_| MemberChange::draw(prng)).collect()), None)
}

/// Wipes one volume or as many as the quorum allows, or unmounts one or nearly all for a while.
fn break_volume(config: &RunConfig, prng: &mut Prng) -> FaultWithRepair {
    let target = match draw_target(config, prng) {
        Target::Server(id) => Target::Server(MemberId(1 + id.0 % config.server_count)),
        other => other,
    };
    match prng.below(6) {
        0 | 1 => (Fault::Wipe(target), None),
        2 | 3 => (Fault::Unmount(target), Some(Fault::Remount(repair_target(target)))),
        4 => (Fault::Unmount(Target::All), Some(Fault::Remount(Target::All))),
        _ => (Fault::Wipe(Target::All), None),
    }
}

/// Kills all servers, and starts all but one on empty volumes. They find no peer with data, so they
/// must not found a second cluster although they are a majority.
fn outage(at: Instant) -> [(Instant, Fault); 4] {
    let next = Duration::from_nanos(1);
    let end = at + OUTAGE_TIME;
    [
        (at, Fault::Kill(Target::All)),
        (at + next, Fault::Unmount(Target::All)),
        (end, Fault::Remount(Target::All)),
        (end + next, Fault::Restart(Target::All)),
    ]
}

/// Draws a coordinator fault. False reports are as likely as all other coordinator faults together.
fn break_coordinator(config: &RunConfig, prng: &mut Prng) -> FaultWithRepair {
    let most = config.repair_after_max;
    let late = CoordinatorFault::Late(prng.duration(Duration::from_millis(1), most));
    let some = draw_target(config, prng);
    let member = if prng.chance(1, 4) { Target::All } else { some };
    let cut = CoordinatorFault::Cut(member);
    let (fault, repair) = match prng.below(8) {
        0 => (CoordinatorFault::Crash, CoordinatorFault::Restart),
        1 => (CoordinatorFault::Pause, CoordinatorFault::Resume),
        2 => (cut, CoordinatorFault::Mend),
        3 => (late, CoordinatorFault::Mend),
        _ => (CoordinatorFault::Lie, CoordinatorFault::Mend),
    };
    (Fault::Coordinator(fault), Some(Fault::Coordinator(repair)))
}

/// Replaces all initial servers: adds two servers, removes the initial ones singly or in groups,
/// and adds a third after the first removal. Three servers thus become five and end as three new
/// ones. A server loses power in every step.
fn draw_regrow(config: &RunConfig, prng: &mut Prng, from: Instant) -> Vec<TimedFault> {
    let add = prng.one_of(&[MemberChange::AddVoter, MemberChange::AddLearner { promote: true }]);
    let mut steps = if prng.chance(1, 2) { vec![vec![add]; 2] } else { vec![vec![add; 2]] };
    let removals =
        config.servers().into_iter().map(|id| MemberChange::Remove(MemberChoice::Member(id)));
    let removals: Vec<MemberChange> = removals.collect();
    let at_once = prng.one_of(&[1, 1, 2, 3]);
    let mut leaving = removals.chunks(at_once).map(<[MemberChange]>::to_vec);
    steps.extend(leaving.next());
    steps.push(vec![add]);
    steps.extend(leaving);
    let step_count = u32::try_from(steps.len()).expect("there are at most two steps per server");
    let pause = config.faults_until.since(from) / step_count;
    let mut faults = Vec::new();
    for (number, step) in (0..).zip(steps) {
        let at = from + pause * number;
        faults.push(TimedFault { at, fault: Fault::Change(step) });
        let (crash, restart) = break_target(config, prng, Fault::Crash, Fault::Restart);
        let down = at + prng.duration(Duration::ZERO, pause);
        faults.push(TimedFault { at: down, fault: crash });
        let up = down + prng.duration(Duration::ZERO, pause);
        faults.extend(restart.map(|fault| TimedFault { at: up, fault }));
    }
    faults
}

/// A rolling upgrade. Some servers are temporarily downgraded, and often one is downgraded near the
/// end, when the cluster version may already be too high for the old build.
fn draw_upgrade(config: &RunConfig, prng: &mut Prng, from: Instant) -> Vec<TimedFault> {
    let span = config.faults_until.since(from);
    let count = config.server_count + config.newcomer_count;
    let step = span / (2 * u32::try_from(count).expect("the server count fits in a u32"));
    let mut faults = Vec::new();
    let mut install = |prng: &mut Prng, id: MemberId, build: Build, at: Instant| {
        let target = Target::Server(id);
        let up = at + prng.duration(step / 100, step);
        faults.push(TimedFault { at, fault: Fault::Install { target, build } });
        faults.push(TimedFault { at: up, fault: Fault::Restart(target) });
    };
    let mut at = from;
    for id in (1..=count).map(MemberId) {
        install(prng, id, Build::New, at);
        if prng.chance(1, 3) {
            let back = at + prng.duration(step, step * 3);
            install(prng, id, Build::Old, back);
            let again = back + prng.duration(step, step * 3);
            install(prng, id, Build::New, again);
        }
        at = at + prng.duration(step / 2, step * 3 / 2);
    }
    if prng.chance(1, 2) {
        let late = from + prng.duration(span / 2, span);
        let straggler = draw_server(config, prng);
        install(prng, straggler, Build::Old, late);
    }
    faults
}

/// One in this many volume faults is an [`outage`].
const OUTAGE_ONE_IN: u64 = 8;

/// The length of an [`outage`]. In most runs, it is long enough to found a cluster.
const OUTAGE_TIME: Duration = Duration::from_secs(3);

const LAG_MAX: Duration = Duration::from_millis(500);

/// The longest stall that a seed draws. A written plan may contain longer ones.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(3);
