//! Tests of scenario printing, parsing, replay and validation.

use std::time::Duration;

use kvraft_fuzzing::read_mutated;
use proptest::prelude::*;

use kvraft_sim::Scenario;
use kvraft_sim::{Choices, ClusterConfig, Rule, Shrink as _, run, run_scenario};

/// A printed and reparsed scenario gives the same run, to the last event.
#[test]
fn printed_scenario_replays_identically() {
    for seed in 0..6 {
        let choices = Choices { ops_max: 20, ..Choices::default() };
        let first = run(seed, choices);
        let read: Scenario = first.scenario.to_string().parse().unwrap();
        let second = run_scenario(read, &|| true);
        assert_eq!(first.trace_hash, second.trace_hash, "seed {seed}");
        assert_eq!(first.event_count, second.event_count, "seed {seed}");
    }
}

#[test]
fn released_syntax_is_accepted() {
    let text = include_str!("../../../../testdata/released/syntax.plan");
    let scenario: Scenario = text.parse().unwrap();
    assert_eq!(scenario.to_string().parse(), Ok(scenario));
}

#[test]
fn same_plan_with_another_seed_gives_another_trace() {
    let scenario: Scenario = "seed 1\nclient 1 home 1\nclient 1 after 1s put k v".parse().unwrap();
    let other = Scenario { seed: 2, ..scenario.clone() };
    let first = run_scenario(scenario, &|| true);
    let second = run_scenario(other, &|| true);
    assert_eq!((first.violation, second.violation), (None, None));
    assert_ne!(first.trace_hash, second.trace_hash);
}

#[test]
fn longer_first_phase_only_adds_faults() {
    let drawn = Scenario::draw(4, Choices::default());
    assert_eq!(ClusterConfig::draw(4, Choices::default()), drawn.config);
    let first_phase = Some(Duration::from_secs(30));
    let longer = Scenario::draw(4, Choices { first_phase, ..Choices::default() });
    assert_eq!(longer.config.faults_until, Duration::from_secs(30));
    let drawn_config = ClusterConfig { faults_until: Duration::from_secs(30), ..drawn.config };
    assert_eq!(longer.config, drawn_config);
    assert_eq!(longer.plan.clients(), drawn.plan.clients());
    assert!(drawn.plan.faults().len() < longer.plan.faults().len());
}

#[test]
fn default_settings_are_not_printed() {
    let empty: Scenario = "".parse().unwrap();
    assert_eq!(empty.config, ClusterConfig::plain());
    assert_eq!(empty.to_string(), "seed 0\n");
    let text = "check linearizable\nseed 7\nset servers 5\nset first-phase 2.500s\n";
    let scenario: Scenario = text.parse().unwrap();
    assert_eq!(scenario.check, Some(Rule::Linearizable));
    assert_eq!(scenario.to_string(), text);
}

/// Generated runs stay within the simulator's assumptions about delays and clock drift, and
/// scenarios that exceed them are reported.
#[test]
fn exceeded_assumptions_are_reported() {
    for seed in 0..200 {
        assert_eq!(Scenario::draw(seed, Choices::default()).beyond_assumptions(), [""; 0]);
    }
    let beyond = |text: &str| text.parse::<Scenario>().unwrap().beyond_assumptions();
    let slow = "the election timeout is 0.300s, but these delays need ";
    assert!(beyond("set network-delay 0.200s")[0].starts_with(slow));
    let drift = "at 1s drift 1 2000000";
    assert_eq!(beyond(drift), [""; 0]);
    let expected = "clocks drift by 500000 ppm, but leases tolerate only 1000";
    assert_eq!(beyond(&format!("set lease-drift 1000\n{drift}")), [expected]);
}

/// Shrinking keeps a run within the simulator's assumptions about delays and clock drift, so a
/// failure of the shrunk run still indicates a server bug.
#[test]
fn shrinking_stays_within_the_assumptions() {
    let choices =
        Choices { ops_max: 3, first_phase: Some(Duration::from_secs(1)), ..Choices::default() };
    for seed in 0..20 {
        for (what, simpler) in Scenario::draw(seed, choices).simpler() {
            assert_eq!(simpler.beyond_assumptions(), [""; 0], "seed {seed}: {what}");
        }
    }
}

#[test]
fn errors_name_line_and_word() {
    let error = |text: &str| text.parse::<Scenario>().unwrap_err().to_string();
    assert_eq!(error("seed x"), "line 1: not a seed: x: seed x\nexpected: seed N");
    assert!(error("\ncheck x").starts_with("line 2: no such check: x: check x\nexpected one of "));
    assert!(error("set servers = 3").contains("\nexpected: set NAME VALUE"));
    let swap = "set lock-holders 1\nclient 1 home 1\nclient 1 after 1s swap lock-1 v";
    assert!(error(swap).starts_with("line 3: with `lock-holders`"));
    assert_eq!(error("set servers 9"), "line 1: servers must be 1 to 7, not 9: set servers 9");
    assert!(error("set cake 9").starts_with("line 1: no such setting: cake; there are servers,"));
    assert_eq!(
        error("client 1 home 2\nclient 2 home 4"),
        "line 2: client 2: server 4 is not an initial member: client 2 home 4"
    );
    assert_eq!(
        error("at 1s heal\nset first-phase 0.500s"),
        "line 1: faults must precede the end of the first phase at 0.500s: at 1.000s heal: at \
         1s heal"
    );
    assert!(error("seed 1\nset heartbeat 0.200s").starts_with("line 2: "));
    assert!(error("set lease-drift 999999").starts_with("line 1: "));
    for wrong in ["set servers", "seed", "seed 1 2", "check", "set leave-broken maybe", "clients"] {
        assert!(wrong.parse::<Scenario>().is_err(), "{wrong}");
    }
}

#[test]
fn run_reports_a_client_whose_home_is_not_a_member() {
    let mut scenario: Scenario = "client 1 home 3".parse().unwrap();
    scenario.config.servers = 1;
    assert_eq!(run_scenario(scenario, &|| true).violation.unwrap().check, Rule::PlanIsSound);
}

#[test]
fn overridden_lines_are_reported() {
    let text = "seed 1\nset servers 3\nset watchers 1\nseed  1\nset servers 5 # more";
    let expected = "\"set servers 3\" is overridden by \"set servers 5\"";
    assert_eq!(Scenario::overridden_lines(text), [expected]);
}

proptest! {
    #[test]
    fn drawn_scenarios_round_trip(seed: u64) {
        let scenario = Scenario::draw(seed, Choices::default());
        prop_assert_eq!(scenario.validate(), Ok(()));
        let read: Scenario = scenario.to_string().parse().unwrap();
        prop_assert_eq!(read, scenario);
    }

    /// No setting value makes the parser panic, and every accepted scenario can be run.
    #[test]
    fn any_setting_is_valid_or_rejected(which in 0..128_usize, word in "[0-9]{0,20}|[0-9]{1,4}s|yes|no|none") {
        let names = ClusterConfig::plain().settings();
        let text = format!("set {} {word}", names[which % names.len()].0);
        if let Ok(scenario) = text.parse::<Scenario>() {
            prop_assert_eq!(scenario.validate(), Ok(()));
        }
    }
}

#[test]
fn mutated_scenarios_are_valid_or_rejected() {
    let drawn = (0..20).map(|seed| Scenario::draw(seed, Choices::default()).to_string());
    read_mutated(&drawn.collect::<Vec<_>>(), 1500, |bytes| {
        if let Ok(scenario) = String::from_utf8_lossy(bytes).parse::<Scenario>() {
            assert_eq!(scenario.validate(), Ok(()));
            assert_eq!(scenario.to_string().parse(), Ok(scenario));
        }
    });
}

#[test]
fn directives_print_with_and_without_their_optional_words() {
    let text = "seed 0
always slow-disk all 3
always small-disk 8388608
always small-disk 8388608 2
copy 1 1.000s
copy 1 1.000s standalone
hold all
hold 2 8
flood 1 2 3
flood 1 2 3 4
reclaim
reclaim defragment
root-password
api 1.000s root put k v
burst 1 0.010s u1 get k
on vote 2 0.000s crash it then 1.000s restart it on start 1 0.500s kill other
";
    assert_eq!(text.parse::<Scenario>().unwrap().to_string(), text);
}

#[test]
fn size_and_policy_lines_are_settings() {
    for (lines, setting) in [
        ("size cache-bytes 262144", "cache-bytes 262144"),
        ("policy catch-up", "catch-up yes"),
        ("policy retain-revisions 10\npolicy retain-time 3s", "retain 3.000s"),
        ("policy retain-time 3s\npolicy retain-revisions 10", "retain 10"),
    ] {
        let scenario: Scenario = lines.parse().unwrap();
        let text = format!("seed 0\nset {setting}\n");
        assert_eq!(scenario.to_string(), text);
        assert_eq!(text.parse(), Ok(scenario));
    }
    for line in ["size servers 3", "size txn-ops 2", "set txn-ops 501", "policy accounts", "policy"]
    {
        assert!(line.parse::<Scenario>().is_err(), "{line}");
    }
}
