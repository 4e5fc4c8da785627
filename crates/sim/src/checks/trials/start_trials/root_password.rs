//! Starts a server repeatedly with changing settings. Each start may fail after any write.
//!
//! Invariant: once a new directory was started with a root password, no start serves without it,
//! unless the server joins a cluster. No other directory gets that password.

use kvraft_base::Prng;
use kvraft_replica::startup::{RootConditions, RootFile, RootStep};

use crate::wording::plain;

const START_COUNT: usize = 6;

pub(super) fn try_starts(prng: &mut Prng) -> Result<(), String> {
    let mut start = RootConditions::default();
    let mut file = RootFile::Missing;
    let mut is_required = false;
    for _ in 0..START_COUNT {
        start.has_password = prng.chance(1, 2);
        start.is_joining = prng.chance(1, 8);
        start.has_etcd_data |= !start.is_formatted && prng.chance(1, 8);
        is_required |= start.has_password && !start.is_formatted && !start.has_etcd_data;
        is_required &= !start.is_joining;
        let step = start.decide(file);
        let may_enable = is_required && !start.has_etcd_data;
        let is_right = match step {
            RootStep::Skip | RootStep::Delete => !is_required,
            RootStep::Create | RootStep::Store => may_enable && start.has_password,
            RootStep::Enable => may_enable && !start.has_password && file == RootFile::Complete,
            RootStep::RefuseEtcdData => is_required && start.has_etcd_data,
            RootStep::RefuseLostPassword => {
                may_enable && !start.has_password && file != RootFile::Complete
            }
        };
        if !is_right {
            return Err(format!(
                "a server decides on {} for a root password: {}, {}",
                plain(&step),
                plain(&file),
                plain(&start)
            ));
        }
        let fails = prng.chance(1, 2);
        file = match step {
            RootStep::RefuseEtcdData | RootStep::RefuseLostPassword => continue,
            RootStep::Delete => RootFile::Missing,
            RootStep::Create if fails => RootFile::Incomplete,
            RootStep::Create | RootStep::Store if !fails => RootFile::Complete,
            _ => file,
        };
        start.is_formatted |= !fails && prng.chance(1, 2);
    }
    Ok(())
}
