//! Checks that experiment on copies of a server's data, without changing the run.

pub(super) mod backups;
pub(super) mod crash_trials;
pub(super) mod damage_trials;
pub(super) mod flights;
pub(super) mod salvage;
pub(super) mod start_trials;
pub(super) mod storage_trials;
pub(super) mod table_trials;
