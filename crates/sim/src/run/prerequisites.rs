//! Notes on the lines of a plan that have no effect without a certain setting.

use kvraft_base::Instant;

use super::scenario::Scenario;
use crate::{
    faults::{conditions_of, triggered_faults},
    plan::{
        DirectiveType, Fault,
        directive::{LeaseUsers, Logins, RootPassword},
    },
};

pub(super) fn notes(Scenario { config, plan, .. }: &Scenario) -> Vec<String> {
    let mut notes = Vec::new();
    let mut note = |subject: &str, setting: &str| {
        notes.push(format!("`{subject}` had no effect: it needs {setting}"));
    };
    for (keyword, is_used) in [
        (LeaseUsers::KEYWORD, plan.has::<LeaseUsers>()),
        (Logins::KEYWORD, plan.has::<Logins>()),
        (RootPassword::KEYWORD, plan.has::<RootPassword>()),
    ] {
        if !config.accounts && is_used {
            note(keyword, "`set accounts yes`");
        }
    }
    if !config.coordinator && config.coord_chooses_leader {
        note("coord-chooses-leader", "`set coordinator yes`");
    }
    if config.diverges && config.scrub_interval.is_zero() {
        note("diverge", "a `scrub-interval`");
    }
    if config.diverges && !config.compares_hashes {
        note("diverge", "`set compare-hashes yes`");
    }
    if config.free_disks && conditions_of(plan).slowness_max() > 1 {
        note("slow-disk", "`set free-disks no`");
    }
    let end = Instant::ZERO + config.faults_until;
    for late in plan.faults().iter().filter(|timed| timed.at > end) {
        note(&late.to_string(), "a longer `first-phase`");
    }
    let timed = plan.faults().iter().map(|timed| timed.fault.clone());
    let mut faults = timed.chain(triggered_faults(plan));
    if config.free_disks && faults.any(|it| matches!(it, Fault::Slow { factor: 2.., .. })) {
        note("slow", "`set free-disks no`");
    }
    notes
}
