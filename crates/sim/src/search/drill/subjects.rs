//! The subjects of drills. Each adds the settings, requests and first faults that lead to its
//! states.

use std::time::Duration;

use kvraft_raft::LeaseReads;
use kvraft_replica::TransientState as S;

use super::{Drill, START};
use crate::{
    faults::{interrupt_log_repairs, outdate_table},
    plan::{
        FaultKind,
        directive::{Api, ApiRequest},
    },
};

pub(super) const SUBJECTS: &[fn(&mut Drill)] = &[
    deletions,
    forwarding,
    snapshots,
    upkeep,
    damaged_files,
    lag,
    full_disks,
    elections,
    damaged_records,
    stalls,
    discard,
    watches,
    memory,
    machines,
    leadership,
    damaged_journals,
];

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Large deletions and other work that the state machine does in slices.
fn deletions(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    config.index_run_changes = drill.prng.one_of(&[16, 48]);
    config.scrub_interval = ms(drill.prng.one_of(&[300, 1_000]));
    config.slice_bytes = Some(drill.prng.one_of(&[256, 1_024]));
    for at in drill.schedule_rounds(6, ms(1_200)) {
        let range = drill.prng.one_of(&["/a/../a0", "/..0", "/a/0000../a/0070", "/a/0001.."]);
        drill.request(at, "fill /a/ 0 80 v");
        drill.request(at + ms(200), &format!("delete {range}"));
        drill.prolong(&[S::Expanding], at + ms(200));
        if drill.prng.chance(1, 2) {
            drill.prolong(&[S::Applying, S::Reading, S::Comparing], at);
        }
    }
}

/// Compactions that overtake watchers, long reads and responses that are still being sent.
fn watches(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    config.watchers = 3;
    config.index_run_changes = drill.prng.one_of(&[0, 16, 48]);
    config.checkpoint_interval = ms(300);
    config.record_segment_size_bytes = 8 << 10;
    config.slice_bytes = Some(1_024);
    config.inline_bytes = Some(100);
    config.watch_stall_ms = Some(1_000);
    for at in drill.schedule_rounds(6, ms(1_000)) {
        let delete =
            drill.prng.one_of(&["delete /a/../a0", "delete /a/../a0 prev-kv", "fill /a/ 0 30 w"]);
        drill.request(at, "fill /a/ 0 30 v*40");
        drill.request(at + ms(380), "get /..0");
        for (step, request) in (0..).zip([delete, "put /b/0000 v", "compact 0", "compact -1"]) {
            let pause = drill.prng.one_of(&[1, 30]);
            drill.request(at + ms(400 + step * pause), request);
        }
        if drill.prng.chance(2, 3) {
            drill.prolong(&[S::Reading, S::Reading, S::Applying, S::Expanding], at + ms(380));
        }
    }
    drill.prolong(&[S::Reading], START);
    drill.prolong(&[S::ReplayingHistory], START);
}

/// Changes and requests that exceed their shares of memory.
fn memory(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    config.index_run_changes = drill.prng.one_of(&[16, 48]);
    config.checkpoint_size_bytes = 8 << 10;
    config.overlay_size_bytes_max = 8 << 10;
    match drill.prng.below(4) {
        0 => drill.draft.add_line("request-memory 7000"),
        1 => drill.draft.add_line("request-memory 40000"),
        2 => drill.draft.add_line("memory-pressure 20000"),
        _ => config.inline_bytes = Some(0),
    }
    for at in drill.schedule_rounds(3, ms(2_000)) {
        let requests = ["fill /a/ 0 40 v", "fill /b/ 0 40 v", "delete /a/../a0", "delete /b/../b0"];
        for (step, request) in (0..8).zip(requests.iter().cycle()) {
            drill.request(at + ms(step * 50), request);
        }
        drill.prolong(&[S::Indexing], at);
        drill.prolong(&[S::AwaitingFlush], at);
    }
}

/// Connections that break and return while forwarded requests are open.
fn forwarding(drill: &mut Drill) {
    let network = &mut drill.draft.config.network;
    network.fifo = false;
    network.delay_extra_mean = ms(drill.prng.one_of(&[2, 10, 20]));
    network.corrupt_ppm = 10_000;
    network.loss_ppm = drill.prng.one_of(&[0, 50_000]);
    drill.subject_faults = &[
        "disconnect it then 0.01s reconnect it then 0.05s disconnect it then 0.01s reconnect it",
        "disconnect leader then 0.01s reconnect all",
        "disconnect it then 0.01s reconnect it then 0s partition mute it then 0.05s heal",
        "disconnect it then 0.01s reconnect it then 0.02s transfer any",
    ];
    for at in drill.schedule_rounds(12, ms(600)) {
        let lasts = ms(drill.prng.one_of(&[10, 50, 300]));
        drill.prolong_for(S::Forwarding, at, lasts);
        // Frames outlive so short a break, so a request and its copy both arrive.
        for _ in 0..3 {
            let delay = drill.prng.duration(Duration::ZERO, ms(600));
            drill.inject(at + delay, "disconnect leader then 0.0001s reconnect all");
        }
    }
}

/// A follower that repeatedly misses more entries than the leader retains.
fn snapshots(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    config.retain_count = 0;
    config.window_size_bytes = 4 << 10;
    config.checkpoint_interval = ms(500);
    config.segment_size_bytes = 8 << 10;
    config.chunk_size_bytes = drill.prng.one_of(&[256, 1 << 10]);
    config.record_segment_size_bytes = drill.prng.one_of(&[1 << 10, 8 << 10]);
    config.interrupts_snapshots = drill.prng.chance(2, 3);
    drill.request(ms(1_000), "fill !kept 0 60 v*100");
    for at in drill.schedule_rounds(2, ms(5_000)) {
        drill.inject(at, "disconnect TARGET then 2.5s reconnect TARGET");
        for step in 1..8 {
            drill.request(at + ms(step * 300), "fill /a/ 0 6 v*400");
        }
        drill.prolong(&[S::SendingSnapshot, S::ReceivingSnapshot], at + ms(2_500));
        drill.prolong(&[S::InstallingSnapshot], at);
    }
}

/// The table's background work after compactions and defragmentations.
fn upkeep(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    config.index_run_changes = drill.prng.one_of(&[0, 16, 48]);
    config.index_lag = ms(drill.prng.one_of(&[0, 50]));
    config.checkpoint_interval = ms(700);
    config.chunk_size_bytes = drill.prng.one_of(&[256, 4 << 10]);
    config.record_segment_size_bytes = drill.prng.one_of(&[1 << 10, 8 << 10]);
    // Only a server with a quota measures tombstones.
    config.quota = drill.prng.one_of(&[0, 32 << 10, 1 << 20]);
    drill.draft.mix.fills_tables = config.quota > 0;
    let index_state = if config.index_run_changes > 0 { S::Indexing } else { S::Removing };
    if drill.prng.chance(1, 3) {
        // The cluster version cannot rise without this server, so the first data is migrated.
        drill.draft.add_line("on election 1 0s kill other then 3s restart all");
        drill.prolong(&[S::Migrating], Duration::ZERO);
    }
    drill.prolong(&[S::OverQuota], START);
    drill.prolong(&[S::Measuring], START);
    for at in drill.schedule_rounds(3, ms(2_000)) {
        drill.request(at, "fill /a/ 0 40 v*500");
        drill.request(at + ms(900), "delete /a/0010../a0");
        drill.request(at + ms(1_100), "compact 0");
        drill.request(at + ms(1_300), "defragment");
        drill.prolong(&[index_state, S::Cleaning], at);
        drill.prolong(&[S::Rewriting, S::Rewriting, S::Defragmenting, S::Checkpointing], at);
    }
}

/// One server's journal or table is damaged several times.
fn damaged_files(drill: &mut Drill) {
    drill.omit_gate_one_in(3);
    let config = &mut drill.draft.config;
    // The start then reads little of the table, so the server finds most damage while it runs.
    config.quick_repair_bytes = drill.prng.one_of(&[0, 1 << 40]);
    config.scrub_interval = ms(2_000);
    config.checkpoint_interval = ms(700);
    config.segment_size_bytes = 8 << 10;
    config.retain_count = drill.prng.one_of(&[0, 0, 1_000]);
    config.coordinator = drill.prng.chance(2, 3);
    drill.subject_faults =
        &["coordinator lie then 0s crash leader then 0.7s restart all then 0s coordinator mend"];
    for at in drill.schedule_rounds(4, ms(2_000)) {
        let decay = drill.prng.one_of(&["rot", "rot", "misdirect", "lost-write", "bad-sector"]);
        let part = drill.prng.one_of(&["table", "journal"]);
        let place = drill.prng.next_u64();
        drill.request(at - ms(1_000), "fill /a/ 0 3 v*3000");
        drill.inject(at, &format!("{decay} TARGET {part} {place} then 0s restart TARGET"));
    }
    // Most sectors of a table are unused, so one unreadable sector rarely causes a rebuild.
    if drill.prng.chance(1, 2) {
        let at = drill.prng.duration(START, START * 3);
        for _ in 0..8 {
            let place = drill.prng.next_u64();
            drill.inject(at, &format!("bad-sector TARGET table {place}"));
        }
    }
    for state in [S::LogIncomplete, S::LogIncomplete, S::StateMissing, S::Rebuilding, S::Repairing]
    {
        drill.prolong(&[state], START);
    }
}

/// Journals lose entries that no table covers, and their servers restart during the repair.
fn damaged_journals(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    config.checkpoint_interval = ms(5_000);
    // Only the first segment starts small and grows.
    config.segment_size_bytes = drill.prng.one_of(&[8 << 10, 8 << 10, 1 << 20]);
    // Small Appends let a fault interrupt a repair that has begun.
    config.append_bytes = Some(200);
    config.appends_in_flight = drill.prng.one_of(&[Some(4), None]);
    for at in drill.schedule_rounds(8, ms(1_000)) {
        let place = drill.prng.next_u64();
        let damage = drill.prng.one_of(&[
            "rot TARGET journal",
            "rot TARGET journal",
            "bad-sector TARGET journal",
            "truncate-journal TARGET",
        ]);
        drill.request(at - ms(100), "fill /a/ 0 3 v*1000");
        drill.inject(at, &format!("{damage} {place} then 0s kill TARGET then 0s restart TARGET"));
    }
    interrupt_log_repairs(&mut drill.draft, &mut drill.prng);
    drill.prolong(&[S::LogIncomplete], ms(6_000));
}

/// Records are damaged on all servers at once.
fn damaged_records(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    config.scrub_interval = ms(2_000);
    config.compares_hashes = drill.prng.chance(1, 2);
    config.checkpoint_interval = ms(700);
    config.record_segment_size_bytes = 1 << 10;
    // Without an index on disk, a start reads all records.
    config.index_run_changes = drill.prng.one_of(&[0, 48]);
    for at in drill.schedule_rounds(2, ms(3_000)) {
        let place = drill.prng.next_u64();
        let restart = drill.prng.one_of(&["", " then 0s kill TARGET then 0s restart TARGET"]);
        drill.request(at - ms(500), "fill /a/ 0 3 v*400");
        drill.inject(at + ms(500), &format!("cold-rot {place}{restart}"));
        drill.prolong(&[S::Loading], at);
        drill.prolong(&[S::Repairing, S::Repairing, S::Scrubbing], at);
    }
    // A server that gets no copy within the repair timeout turns to a rebuild.
    if drill.prng.chance(1, 3) {
        drill.draft.config.faults_until = ms(20_000);
        drill.inject(START + ms(3_500), "isolate TARGET");
        drill.prolong(&[S::Rebuilding], START);
        drill.prolong(&[S::Rebuilding], START);
    }
}

/// A server that applies entries late, while users change and leaders are replaced.
fn lag(drill: &mut Drill) {
    drill.draft.config.accounts = true;
    drill.draft.mix.has_leased_keys = false;
    drill.subject_faults = &[
        "transfer other",
        "transfer other then 0.4s transfer any",
        "transfer other then 0.3s isolate it then 1.6s heal",
        "transfer other then 0.3s kill leader then 0.1s restart all",
        "transfer other then 0.1s disconnect it then 0.3s reconnect it",
    ];
    for at in drill.schedule_rounds(4, ms(2_200)) {
        if drill.prng.chance(1, 2) {
            // A server that has not applied an entry of its term leads, but cannot serve.
            drill.inject(at + ms(200), "transfer any then 0.4s transfer any");
        }
        let lasts = drill.prng.duration(ms(800), ms(2_000));
        drill.prolong_for(S::Lagging, at, lasts);
        drill.prolong_for(S::Forwarding, at + ms(300), Duration::ZERO);
        drill.request(at - ms(300), "grant 21 3");
        drill.request(at - ms(100), "put /b/0000 v lease=21");
        for step in 3..15 {
            let user = drill.prng.one_of(&["u0", "u1"]);
            let request = drill.prng.one_of(&["keep-alive 21", "get /a/../a0 serializable"]);
            drill
                .draft
                .add(Api { at: at + ms(step * 100), request: ApiRequest::new(user, request) });
        }
    }
}

/// A lane that hangs until its server reports a stall.
fn stalls(drill: &mut Drill) {
    drill.omit_gate_one_in(2);
    let (busy, stalled, round_count, lasts) = drill.prng.one_of(&[
        (S::Syncing, S::JournalStalled, 2, ms(4_500)),
        (S::Lagging, S::ApplyStalled, 2, ms(6_500)),
        (S::Checkpointing, S::TableStalled, 1, ms(12_000)),
    ]);
    for at in drill.schedule_rounds(round_count, lasts + ms(2_000)) {
        drill.prolong_for(busy, at, lasts);
        for _ in 0..3 {
            drill.prolong_for(stalled, at, ms(200));
        }
    }
}

/// Other files repeatedly fill one disk or all.
fn full_disks(drill: &mut Drill) {
    const RESERVE_BYTES: u64 = 1 << 20;
    drill.draft.config.disk_reserve = RESERVE_BYTES;
    drill.draft.mix.fills_tables = true;
    drill.draft.expect_data(1 << 18);
    drill.draft.limit_entries_in_flight();
    // Deleting long keys takes much space.
    drill.request(ms(1_000), "fill /a/long*2000 0 40 v");
    for at in drill.schedule_rounds(3, ms(3_500)) {
        let target = drill.prng.one_of(&["TARGET", "TARGET", "leader", "all"]);
        let left_bytes = RESERVE_BYTES / drill.prng.one_of(&[2, 4, 8, 32]);
        drill.inject(at, &format!("full {target} {left_bytes} then 2.5s space all"));
        drill.prolong(&[S::DiskScarce, S::ReplicationPaused], at);
        drill.prolong(&[S::DiskExhausted, S::LimitingDeletions], at);
    }
}

/// A full follower whose table has large values, which the others then delete.
fn discard(drill: &mut Drill) {
    outdate_table(&mut drill.draft, drill.target, &mut drill.prng);
    drill.draft.config.faults_until = ms(22_000);
    drill.prolong(&[S::Discarding], ms(15_000));
    drill.prolong(&[S::StateMissing], START);
    drill.prolong(&[S::DiskExhausted], START);
}

/// Partitions, transfers and membership changes.
fn elections(drill: &mut Drill) {
    drill.draft.config.coordinator = drill.prng.chance(1, 2);
    drill.subject_faults = &["coordinator lie then 0.5s coordinator mend", "change add-learner+"];
    drill.prolong(&[S::Unadmitted], Duration::ZERO);
    if drill.prng.chance(1, 2) {
        // Bulk writes take their own path through the journal, which a restart then reads.
        drill.draft.expect_data(1 << 20);
        drill.draft.config.segment_size_bytes = 4 << 20;
        for step in 0..24 {
            drill.request(ms(500 + step * 60), "put !bulk v*60000");
        }
        drill.inject(START, "kill TARGET then 0s restart TARGET");
    }
    for at in drill.schedule_rounds(4, ms(3_000)) {
        let (faults, state) = drill.prng.one_of(&[
            ("isolate TARGET then 4.5s heal", S::CutOff),
            ("isolate leader then 4.5s heal", S::CutOff),
            ("kill leader then 1s restart all", S::Leaderless),
            ("crash all then 0s restart TARGET then 4s restart all", S::CutOff),
            ("transfer any", S::Transferring),
            ("change add-voter,remove:nth-0", S::Reconfiguring),
        ]);
        drill.inject(at, faults);
        drill.prolong(&[state], at);
    }
}

/// Machines that lose their disks, and rejoin or are replaced by competing operators.
fn machines(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    // Only a cluster of five tolerates two losses at once.
    config.servers = drill.draft.choices.servers.unwrap_or(5);
    config.operators = 2;
    config.auto_rejoin = drill.prng.chance(1, 3);
    let rejoins = config.auto_rejoin;
    for (server, at) in (1..).zip(drill.schedule_rounds(3, ms(3_000))) {
        if rejoins {
            drill.inject(at, "wipe all");
        } else {
            drill.inject(at, &format!("replace {server}"));
            drill.draft.kinds = [FaultKind::Members].into_iter().collect();
        }
    }
    drill.prolong(&[S::Reconfiguring], START);
}

/// Leaders with read leases and priorities, whose machines sleep or whose disks hang.
fn leadership(drill: &mut Drill) {
    let config = &mut drill.draft.config;
    config.lease = Some(LeaseReads { drift_ppm_max: 1_000, margin: Duration::ZERO });
    config.leave_broken = true;
    config.leader_priorities = drill.prng.one_of(&[[0, 0, 1], [0, 1, 0], [1, 2, 9]]).to_vec();
    for at in drill.schedule_rounds(3, ms(3_000)) {
        let faults = drill.prng.one_of(&[
            "sleep leader",
            "suspend leader then 0.5s resume all",
            "hang leader then 2.5s unhang all",
        ]);
        drill.inject(at, faults);
        drill.prolong(&[S::Leaderless, S::Transferring], at);
    }
}
