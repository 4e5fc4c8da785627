//! Recordings of real runs are well-formed and do not affect the run.

use kvraft_trace::run::{Change, Fate, NodeKind, Run};

use kvraft_sim::{Choices, Report, Scenario, record_scenario, run};

fn choices() -> Choices {
    Choices { ops_max: 20, servers: Some(3), ..Choices::default() }
}

fn record(seed: u64) -> (Report, Run) {
    let (report, recorded) = record_scenario(Scenario::draw(seed, choices()));
    (report, recorded.expect("the cluster can be set up"))
}

#[test]
fn recording_does_not_change_the_trace() {
    for seed in 0..kvraft_fuzzing::seed_count(20) {
        let (report, recorded) = record(seed);
        assert_eq!(report.trace_hash, run(seed, choices()).trace_hash, "seed {seed}");
        assert_eq!(recorded.check(), Ok(()), "seed {seed}");
    }
}

#[test]
fn recorded_changes_reproduce_the_final_logs() {
    for seed in 0..kvraft_fuzzing::seed_count(20) {
        let (report, recorded) = record(seed);
        let mut longest = 0;
        let is_server = |node: &usize| recorded.nodes[*node].kind == NodeKind::Server;
        for node in (0..recorded.nodes.len()).filter(is_server) {
            let mut log = Vec::<u64>::new();
            let mut first = 1;
            let mut commit = 0;
            for event in recorded.events.iter().filter(|event| usize::from(event.node.0) == node) {
                for change in &event.changes {
                    match change {
                        Change::LogAppend(entry) => {
                            assert_eq!(entry.index, first + log.len() as u64, "seed {seed}: gap");
                            assert!(!entry.text.is_empty(), "seed {seed}: entry without text");
                            log.push(entry.term);
                        }
                        Change::LogCut { from } => {
                            log.truncate(usize::try_from(from - first).unwrap());
                        }
                        Change::LogFirst(index) => {
                            let gone = usize::try_from(index.saturating_sub(first)).unwrap();
                            log.drain(..gone.min(log.len()));
                            first = *index;
                        }
                        Change::Commit(index) => commit = *index,
                        _ => {}
                    }
                }
            }
            longest = longest.max(commit);
            assert!(commit < first + log.len() as u64, "seed {seed}: committed past the log");
        }
        if report.violation.is_none() {
            assert_eq!(longest, report.entry_count, "seed {seed}");
        }
    }
}

/// Every operation in the history is recorded, and each linearization point lies between request
/// and response.
#[test]
fn linearization_points_lie_within_operations() {
    let mut placed = 0;
    for seed in 0..20 {
        let (report, recorded) = record(seed);
        // Exclude client 0, which stands for the cluster's own operations, such as lease expiries.
        let asked = report.history.of_clients(1..u64::MAX).operation_count();
        assert_eq!(recorded.operations.len() as u64, asked);
        for operation in &recorded.operations {
            let Some(point) = operation.point else { continue };
            // A write can take effect after its client has given up.
            let is_answered = operation.outcome != kvraft_trace::run::Outcome::Unknown;
            let to = if is_answered { operation.to.unwrap() } else { u64::MAX };
            assert!((operation.from..=to).contains(&point.at), "seed {seed}: {operation:?}");
            placed += 1;
        }
        let mut ordered: Vec<_> =
            recorded.operations.iter().filter(|it| it.order.is_some()).collect();
        ordered.sort_by_key(|operation| (operation.point.unwrap().at, operation.order));
        ordered.retain(|operation| operation.text.starts_with("put"));
        assert!(ordered.is_sorted_by_key(|put| put.point.unwrap().index), "seed {seed}");
    }
    assert!(placed > 100, "only {placed} operations were placed");
}

/// Across a few runs, faults appear as bands and lost messages are marked as lost.
#[test]
fn faults_and_lost_messages_are_recorded() {
    let mut kinds = std::collections::BTreeSet::new();
    let mut lost = 0;
    for seed in 0..40 {
        let (_, run) = record(seed);
        kinds.extend(run.bands.iter().map(|band| band.kind));
        lost += run.events.iter().filter(|event| event.fate == Some(Fate::Lost)).count();
        if kinds.len() == 6 && lost > 100 {
            return;
        }
    }
    panic!("only {lost} lost messages, or a kind of fault band is missing: {kinds:?}");
}

#[test]
fn recording_round_trips() {
    let (_, run) = record(3);
    let read = Run::decode(&run.encode()).expect("it was encoded just now");
    for (written, read) in run.events.iter().zip(&read.events) {
        assert_eq!(written, read);
    }
    assert_eq!(read, run);
}

#[test]
fn resume_is_recorded_before_the_first_step() {
    let plan = "at 2s pause leader\nat 4s resume all";
    let run = record_scenario(plan.parse().unwrap()).1.unwrap();
    let mut events = run.events.iter();
    let node = events.find(|event| event.kind == "Pause").unwrap().node;
    // Frames still arrive during the pause.
    let next = events.find(|event| event.node == node && event.cause.is_none()).unwrap();
    assert_eq!(next.kind, "Resume");
}
