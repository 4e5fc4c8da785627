//! Two copies of a program write a report under a lock, with the unmodified crate `etcd-client`.

use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, LockOptions, Txn, TxnOp};
use kvraft_test::{Cluster, ProgramResult, Simulation};

async fn write_reports(cluster: Cluster, is_fenced: bool) -> ProgramResult {
    let mut client = Client::connect(cluster.endpoints(), None).await?;
    for round in 0..3 {
        let lease = client.lease_grant(2, None).await?.id();
        let lock = client.lock("lock", Some(LockOptions::new().with_lease(lease))).await?;
        tokio::time::sleep(Duration::from_millis(200)).await;
        let report = format!("replica {}, round {round}", cluster.replica());
        if is_fenced {
            let is_held = Compare::version(lock.key(), CompareOp::Greater, 0);
            let put = TxnOp::put("report", report, None);
            client.txn(Txn::new().when([is_held]).and_then([put])).await?;
        } else {
            client.put("report", report, None).await?;
        }
        client.lease_revoke(lease).await?;
    }
    Ok(())
}

#[test]
fn fenced_lock_survives_faults() {
    let simulation = Simulation::new().replicas(2).faults("all,program");
    simulation.run(async |cluster| write_reports(cluster, true).await);
}

#[test]
fn unfenced_lock_is_found() {
    let simulation = Simulation::new().replicas(2).faults("all,program");
    let result = simulation.try_run(async |cluster| write_reports(cluster, false).await);
    let failure = result.unwrap_err();
    println!("{failure}");
    assert_eq!(failure.name(), "unfenced-lock");
}
