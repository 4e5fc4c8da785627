//! Clusters whose members change while clients use them.

use std::time::Duration;

use kvraft_fuzzing::seed_count;
use kvraft_sim::{
    Choices, ClusterConfig, Counter, FaultChoice, NetworkConfig, Plan, Profile, Scenario,
    run_scenario,
};

/// Three servers become five and then three new ones, under load and with a power loss in every
/// step. No data is lost, and the change completes.
#[test]
fn cluster_moves_to_other_servers() {
    let plan: Plan = include_str!("../../testdata/grow-and-shrink.plan").parse().unwrap();
    for seed in 0..seed_count(30) {
        let faults = FaultChoice { profile: Profile::Quiet, ..FaultChoice::default() };
        let choices = Choices { servers: Some(3), ops_max: 400, faults, ..Choices::default() };
        let mut scenario = Scenario::draw(seed, choices);
        scenario.config = ClusterConfig {
            network: NetworkConfig::CALM,
            election_timeout: Duration::from_millis(400),
            heartbeat_interval: Duration::from_millis(40),
            faults_until: Duration::from_secs(20),
            operators: 1,
            trace_line_count: 40,
            ..scenario.config
        };
        scenario.plan = scenario.plan.with_faults(plan.faults().to_vec());
        let report = run_scenario(scenario, &|| true);
        report.assert_clean();
        let members = &report.members;
        assert_eq!(members.voters().len(), 3, "seed {seed}: {members}");
        assert!(members.voters().iter().all(|id| id.0 > 3), "seed {seed}: {members}");
    }
}

#[test]
fn every_membership_event_occurs() {
    let faults = FaultChoice { profile: Profile::Membership, ..FaultChoice::default() };
    let choices = |_| Choices { faults, ..Choices::default() };
    crate::run_clean(
        60,
        choices,
        &[
            Counter::MembersChanged,
            Counter::JointEntered,
            Counter::LearnerPromoted,
            Counter::LeaderRemoved,
            Counter::RemovedStopped,
            Counter::RemovedRequestedVotes,
            Counter::DisksLost,
            Counter::ChangeDone,
            Counter::ChangeRefused,
            Counter::ChangeUnknown,
            Counter::TransferDone,
            Counter::TransferFailed,
            Counter::StopsOfLeaders,
            Counter::LeaseReads,
        ],
    );
}
