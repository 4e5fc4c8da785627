use super::*;

fn drawn(seed: u64, faults: &str) -> Plan {
    let selection = faults.parse().unwrap();
    let options = RequestOptions::default();
    let command = seed.is_multiple_of(2).then_some(&options);
    Plan::draw(seed, 1 + seed % SERVER_COUNT_MAX, DURATION_DEFAULT, &selection, command)
}

#[test]
fn drawn_plans_are_repeatable_and_round_trip() {
    for seed in 0..200 {
        let plan = drawn(seed, "all");
        assert_eq!(plan, drawn(seed, "all"));
        assert_eq!(plan.to_string().parse(), Ok(plan));
    }
}

#[test]
fn selection_limits_the_faults() {
    let names = |faults: &str| -> BTreeSet<String> {
        let all = (0..50).flat_map(|seed| drawn(seed, faults).faults);
        all.map(|timed| timed.fault.to_string().split(' ').next().unwrap().to_owned()).collect()
    };
    assert!(names("none").is_empty());
    assert!(names("pause,transfer").iter().eq(["pause", "resume", "transfer"]));
    assert_eq!(names("cluster").len(), 14);
    assert!("paus".parse::<FaultSelection>().unwrap_err().contains("pause"));
}

#[test]
fn duration_covers_the_last_fault() {
    let plan: Plan = "at 9s kill 5 # late\nat 1s heal\nset servers 5".parse().unwrap();
    assert_eq!(plan.duration, Duration::from_secs(10));
    assert_eq!(plan.faults[0].fault, Fault::Heal);
}

#[test]
fn invalid_lines_are_rejected_with_their_cause() {
    for (text, cause) in [
        ("\nat 1s kill 4", "line 2: there is no server 4; the cluster has 1,2,3"),
        ("at 1s partition split 1,9", "there is no server 9"),
        ("at 1s block s1 c2", "c1 stands for all clients"),
        ("at 1s hang 1", "only the simulator has this fault"),
        ("at 3s heal\nset first-phase 2s", "line 1: the first phase ends at 2s"),
        ("set servers 8", "1 to 7 servers"),
        ("set first-phase 0s", "not a time"),
        ("client 1 home 1", "real processes do not support this line"),
    ] {
        let error = text.parse::<Plan>().unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn mutated_plans_never_panic() {
    let samples = [drawn(2, "all").to_string(), drawn(3, "all").to_string()];
    kvraft_fuzzing::read_mutated(&samples, 500, |bytes| {
        drop(String::from_utf8_lossy(bytes).parse::<Plan>());
    });
}

#[test]
fn program_faults_are_added_only_on_request() {
    let options = RequestOptions::default();
    let draw = |seed, faults| {
        let selection = FaultSelection::parse_with_program_faults(faults).unwrap();
        Plan::draw(seed, 3, DURATION_DEFAULT, &selection, Some(&options))
    };
    let mut kinds = BTreeSet::new();
    for seed in 0..10 {
        let mut plan = draw(seed, "all,program");
        assert_eq!(plan.to_string().parse(), Ok(plan.clone()));
        let added = plan.requests.extract_if(.., |fault| fault.effect.targets_program());
        kinds.extend(added.filter_map(|fault| fault.kind()));
        assert_eq!(plan, draw(seed, "all"));
    }
    assert_eq!(kinds, ["kill-program", "pause-program"].into());
}
