//! The workloads that use a cluster during the faults: the built-in test, or a user's command.

pub(crate) mod builtin;
mod supervisor;
pub(crate) mod trial;

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep_until};

use crate::{cluster::Cluster, plan::Plan};

/// Injects the timed faults, starting now, and repairs the cluster after the plan's duration.
async fn inject_timed(plan: &Plan, cluster: &Cluster) -> Result<()> {
    let start = Instant::now();
    for timed in &plan.faults {
        sleep_until(start + Duration::from_nanos(timed.at.0)).await;
        cluster.inject(&timed.fault).await?;
    }
    sleep_until(start + plan.duration).await;
    cluster.repair().await
}
