//! Checks that experiment on copies of a server's data, without changing the run.

pub(super) mod backups;
pub(super) mod crash_trials;
pub(super) mod damage_trials;
pub(super) mod flights;
pub(super) mod offline;
pub(super) mod recovery;
mod salvage;
pub(super) mod start_trials;
pub(super) mod storage_trials;
pub(super) mod table_trials;

use kvraft_base::Prng;
use kvraft_simdisk::{CrashPolicy, SimDisk};

/// The result of a trial. The error describes the violation.
type Tried<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Cuts the power with a random crash policy, and returns the disk for the next process.
fn cut_power(disk: &SimDisk, prng: &mut Prng) -> SimDisk {
    let policy = CrashPolicy::draw(prng);
    disk.crash(prng, policy);
    disk.reboot()
}
