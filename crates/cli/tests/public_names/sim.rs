use kvraft_sim::{
    Build, CLIENT_MAX, Call, ChangePoint, Check, Choices, ClientPlan, ClusterConfig, ContentLoss,
    CoordinatorFault, CrashPolicy, DRIFT_PPM_MAX, Decay, Disk, DiskCosts, DiskError, DiskErrorKind,
    DiskFile, DiskStats, DiskTrouble, Ending, Endpoint, EndpointError, EventHeap, Fault,
    FaultChoice, FaultKind, FaultKinds, History, Instant, Intent, Judged, Judgement, KeyModel,
    KeyState, LinearVerdict, Live, MemberId, Model, NameLoss, Network, NetworkConfig, NetworkStats,
    PAUSE_MIN, Part, Partition, PastModel, PastState, Place, Plan, PlanError, PlannedOperation,
    Prng, Profile, RATE_PPM, Report, Role, Run, RunConfig, SECTOR_SIZE_BYTES, Scenario, Searched,
    Shrink, ShrinkStep, Shrunk, SimDisk, Sometimes, StoreModel, StoreState, Target, TimedFault,
    Trace, TraceHash, TraceLine, Trial, Violation, Whom, Wish, WitnessViolation, Witnessed,
    check_linear, check_linear_by_key, check_witness, digest, first_difference,
    history::{
        self, Action, Answer, Condition, Episode, HistoryError, HistoryEvent, OpName, Operand,
        Operation, Relation, Seen, Shown, StoreOp,
    },
    judge, page, record_scenario,
    replay::{self, Divergence, NamedSegment, SeenTurn, Viewed, merge, owner},
    run, run_bounded, run_scenario, search, shrink,
};

use crate::{fields, items, members, variants};

fields! {
    Choices: servers clients ops_max first_phase faults trace_line_count;
    ClusterConfig: servers searched network faults_until leave_broken free_disks
        election_timeout heartbeat_interval window_size_bytes segment_size_bytes
        retain_count checkpoint_size_bytes checkpoint_interval quick_repair_bytes
        catch_up_size_bytes waiting_count_max unapplied_count_max overlay_size_bytes_max
        old_servers old_newcomers is_steady is_rehearsed chunk_size_bytes operators
        coordinator lease trace_line_count;
    Shown: key value create modified version;
    Report: scenario violation trace_hash event_count virtual_time operation_count
        entry_count leader_count members searched history sometimes last_events;
    Scenario: seed check config plan;
    Trial: check event_count_max seed_count;
    Violation: check detail;
    DiskTrouble: slowness is_bounded is_armed;
    DiskCosts: operation_ns kib_ns sync_ns;
    DiskStats: read_count read_bytes write_count written_bytes sync_count synced_sectors
        change_count crash_count;
    CrashPolicy: content names;
    OpName: client op;
    Condition: key relation operand;
    Seen: revision succeeded answers;
    StoreOp: name operation seen;
    HistoryError: line_number reason;
    Judgement: operation_count known_count is_placed witness searched unsearched_count;
    PastState: store;
    NetworkConfig: delay_min delay_extra_mean kib_ns loss_ppm duplicate_ppm corrupt_ppm
        fifo;
    NetworkStats: sent_count sent_bytes lost_count blocked_count duplicated_count
        overflowed_count;
    TimedFault: at fault;
    RunConfig: server_count newcomer_count client_count drift_ppm faults_from
        faults_until fault_interval_mean repair_after_max kinds leave_broken;
    ClientPlan: id home is_pinned session pause_max attempt_timeout operation_timeout
        operations;
    PlannedOperation: after is_reserve intent;
    FaultChoice: profile on off;
    PlanError: line_number line reason;
    NamedSegment: name segment;
    SeenTurn: now frames hops status begins;
    Divergence: file offset turn what;
    Viewed: member turns;
    TraceLine: number at node kind detail;
    Place: order role;
    Sometimes: leader_elected quorum_lost conflict_found log_truncated append_lost
        snapshot_needed snapshot_installed crashes fuse_blown rehearsals
        killed_inside_write crash_in_recovery table_rotted journal_rotted newest_rotted
        misdirected writes_lost misreads healed bad_sectors read_failures
        table_set_aside damage_met hollow_start muted_start journal_cut
        install_completed kills power_losses pauses suspends jumps drifts slow_disks
        stalls full_disks disk_failures damaged_frames blocks clogs lags throttles
        overflows client_cuts client_crashes client_crashes_waiting client_pauses
        ambushes forsaken_starts busy overlay_full steady members_changed joint_entered
        members_cut learner_promoted leader_removed removed_stopped removed_disturbed
        servers_set_up disks_lost change_done change_refused change_unknown
        change_forbidden transfer_done transfer_failed stops stops_of_leaders
        lease_reads left_behind disconnects silences coordinator_faults hints lies
        hints_ignored hints_followed partitions versions_raised raised_by_upgrade
        upgrades downgrades builds_refused answered failed unknown repeated cancelled
        duplicates expired searched acknowledgements_checked votes_checked
        elections_checked quorums_checked commits_checked recoveries_checked
        configurations_checked;
}

variants! {
    Ending: Clean Broken Long;
    Wish: AddVoter AddLearner Remove Promote Demote;
    ChangePoint: Write Sync SyncDir Create Rename Remove;
    ContentLoss: All None Tail Cut Each;
    NameLoss: All None Tail Each AllButLast;
    Action: Put Range Delete;
    Relation: Equal NotEqual Greater Less;
    Operand: Version Create Mod Value;
    Operation: One Serializable Txn Past Compact;
    Answer: Put Range Deleted Compacted TooOld TooNew;
    HistoryEvent: Invoked Completed Placed;
    Searched: Linearizable Violation Unknown;
    LinearVerdict: Linearizable Violation Unknown;
    Endpoint: Server Client;
    Partition: Isolate Deaf Mute Split OneWay Ring Bridge;
    Target: Server Leader All;
    Fault: Crash Kill Fuse Ambush Restart Pause Suspend Resume Jump Drift Slow Stall
        SyncError FalseClean WriteError Full Space Disconnect Reconnect Partition Block
        Unblock Clog Lag Throttle Unthrottle ClientCrash ClientPause Heal Rot ReadError
        BadSector GoodSectors Change Transfer Replace Stop Coordinator Install;
    CoordinatorFault: Crash Restart Pause Resume Cut Late Lie Mend;
    Build: Old New;
    Decay: Flip Misdirect Lose Misread;
    Part: Table Journal;
    Intent: One Stale Swap Together Past Compact;
    Profile: Quiet Network Disk Clock Membership Everything;
    Whom: Member Leader Nth;
    Role: Executed Looked;
    WitnessViolation: WrongResult OutOfTime SharedPlace;
    Check: OneLeaderPerTerm OneVotePerTerm PromiseIsDurable CommittedNeverChanges
        CommittedIsDurable LeaderCompleteness CommitsOwnTerm ElectedByQuorum
        MembersWhenAppended OneChangeAtATime ChangeAfterOwnCommit ConfigurationsOverlap
        IdsNeverReused RemovedNeverLeads ChangeIsAskedFor SyncedSurvives Recovery
        HintDeposesNobody LogsKeepSyncing Linearizable LinearizableSearch
        StateIsReplayed VersionsAreSupported QueuesAreBounded ElectionsAreRare
        NothingLeaks ExactlyOnce FailedIsHonest DamageIsCaught Progress RunEnds
        Convergence PlanIsSound NoPanic;
    FaultKind: Crash Power Kill Rolling Fuse Pause Suspend Jump Drift Slow Stall
        SyncError WriteError Full Disconnect Partition Block Clog Loss Duplicate Reorder
        Corrupt Rot Members Regrow Transfer Replace Stop Usurp ReadError Misdirect
        LostWrite Misread FalseClean Ambush Lag Throttle ClientCut ClientCrash
        ClientPause Coordinator Upgrade;
}

members! {
    ClusterConfig: draw plain;
    Live: new now ending done step run_until inject go_back recorded scenario;
    Report: assert_clean;
    Scenario: draw validate;
    Trial: of fails;
    ChangePoint: ALL name;
    SimDisk: new crash sever reboot arm_fuse arm_fuse_at disarm_fuse is_fuse_blown
        arm_sync_failure is_forsaken arm_write_failure mend trouble has_failed
        set_slowness stall set_capacity take_cost stats size_bytes damage misdirect
        lose_write misread break_sector mend_sectors arm_read_failure written_last
        is_synced has_damage;
    DiskCosts: FREE draw;
    CrashPolicy: LOSE_ALL KEEP_ALL EACH draw;
    Action: may_write;
    Operation: may_write;
    Seen: refused;
    History: new invoke complete place operation_count events prefix episodes calls
        witnessed dishonest to_jsonl from_jsonl;
    Judgement: is_violated;
    StoreState: revision shown execute;
    PastModel: of;
    KeyModel: key_of;
    Endpoint: is_server;
    NetworkConfig: CALM draw;
    Partition: blocks;
    Network: new send send_on draw_damage is_open is_blocked clogged_from block unblock
        disconnect reconnect is_offline clog lag throttle unthrottle partition heal
        slowed relieve stats;
    RunConfig: calm draw servers;
    Plan: new draw_faults faults clients with_faults operation_count len is_empty;
    ClientPlan: plain;
    PlannedOperation: new;
    Intent: get actions;
    FaultKinds: NONE all has with without iter draw;
    Profile: ALL name kinds;
    FaultChoice: draw switch switches;
    Whom: choose;
    TraceHash: EMPTY mix mix_bytes value;
    Trace: new with_marks hash count lines first_difference;
    Sometimes: rows;
    Check: ALL name;
    FaultKind: ALL name;
}

items! {
    run run_bounded first_difference run_scenario record_scenario judge search owner merge
    digest SECTOR_SIZE_BYTES RATE_PPM DRIFT_PPM_MAX CLIENT_MAX PAUSE_MIN
}

/// Compile-time check that the generic types and functions exist. They are listed separately
/// because they need type arguments.
fn _generic<M: Model<Op = u64>, T: Shrink>(model: &M, heap: &mut EventHeap<u64>, start: T) {
    fields! {
        Call<u64>: op called returned;
        Episode<'_>: name operation called completed place;
        Shrunk<u64>: smallest step_count is_minimal;
        ShrinkStep<'_, u64>: smallest what;
        Witnessed<u64>: op called returned place;
        replay::Outcome: turns compared borders divergence notes state;
    }
    let _ = |it: &history::Outcome| {
        use history::Outcome::{Failed, Ok, Unknown};
        matches!(it, Ok(_) | Failed(_) | Unknown(_))
    };
    let _ =
        |it: &Judged<u64>| matches!(it, Judged::NoneFails | Judged::Fails { .. } | Judged::Stop);
    let _ = |it: &Episode<'_>| it.is_seen();
    let _ = (check_linear::<M>, check_witness::<M>, M::initial, M::apply);
    drop(check_linear_by_key(model, &[], 1, |op| *op));
    let _ = (T::item_count, T::without, T::simpler);
    drop(shrink(start, |_| Judged::NoneFails, |_| ()));
    drop(replay::replay(&[], "kvraft", |_| (), |_| ()));

    heap.push(Instant(1), 2);
    heap.retain(|_| true);
    heap.hasten(Instant(0), |_| true);
    let _ = (heap.pop(), heap.next_at(), heap.len(), heap.is_empty());
    drop(EventHeap::<u64>::new());
    Trace::new(0).record(Instant(0), None, "kind", 0, String::new);
    drop(Violation::new(Check::NoPanic, "detail"));
    let _ = |_: (DiskError, DiskErrorKind, EndpointError, KeyState, MemberId, Prng, StoreModel)| ();
    let _ = |_: (&dyn Disk, &dyn DiskFile, Run)| ();
    let _ = page;
}

/// Programs share replayed turns between threads.
const _: fn() = || {
    fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<Viewed>();
};
