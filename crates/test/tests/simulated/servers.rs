//! Whole servers and their client under faults.

use std::{fs, time::Duration};

use kvraft_client::{Client, Error};
use kvraft_test::Simulation;
use tokio::time::sleep;

use crate::{connect, connect_to, retry};

#[test]
fn guarantees_hold_under_random_faults() {
    Simulation::new().seeds(0..1).run_built_in();
}

#[test]
fn acknowledged_writes_survive_a_power_loss_of_all_servers() {
    Simulation::new().plan("at 100ms crash all\nat 200ms restart all").run(async |cluster| {
        let client = connect(&cluster);
        let log = cluster.directory().with_file_name("server-1.log");
        let start_count = || fs::read_to_string(&log).unwrap().matches("VOLATILE DISK").count();
        client.put("key-0", "v").await?;
        assert_eq!(start_count(), 1, "no write precedes the power loss");
        let mut count = 1;
        while count < 40 {
            if client.put(format!("key-{count}"), "v").await.is_ok() {
                count += 1;
            }
        }
        for number in 0..count {
            let value = retry(async || client.get(format!("key-{number}")).await).await;
            assert!(value.is_some(), "key {number} is lost");
        }
        assert_eq!(start_count(), 2, "the server did not restart");
        Ok(())
    });
}

#[test]
fn authentication_holds_under_random_faults() {
    Simulation::new().seeds(0..1).faults("cluster").server_setting("bcrypt-cost=4").run(
        async |cluster| {
            let anonymous = connect(&cluster);
            let root =
                Client::builder().endpoints(cluster.endpoints()).user("root", "pw").build()?;
            retry(async || {
                // An earlier attempt may have done these steps. `enable` fails if none has.
                drop(anonymous.auth().user_add("root", "pw").await);
                drop(anonymous.auth().role_add("root").await);
                drop(anonymous.auth().user_grant_role("root", "root").await);
                root.auth().enable().await
            })
            .await;
            for endpoint in cluster.endpoints().iter().cycle().take(9) {
                retry(async || root.put("secret", "v").await).await;
                retry(async || match connect_to(endpoint).get("secret").await.unwrap_err() {
                    Error::Refused { message, .. } if message.contains("user name is empty") => {
                        Ok(())
                    }
                    error => Err(error),
                })
                .await;
                sleep(Duration::from_millis(400)).await;
            }
            Ok(())
        },
    );
}

#[test]
fn members_join_from_a_snapshot_and_leave() {
    let simulation = Simulation::new()
        .faults("none")
        .seeds(0..1)
        .server_setting("limits.journal-segment-size=8KiB")
        .server_setting("limits.retained-entries=5")
        .server_setting("limits.checkpoint-interval=100");
    simulation.run(async |cluster| {
        let client = connect(&cluster);
        for _ in 0..30 {
            client.put("k", vec![7; 2000]).await?;
            sleep(Duration::from_millis(30)).await;
        }
        for name in ["added-1", "added-2"] {
            let added = connect_to(&cluster.add_server()?);
            // Only a voter serves linearizable reads.
            assert_eq!(retry(async || added.get("k").await).await.unwrap().version, 30);
            let log =
                fs::read_to_string(cluster.directory().with_file_name(format!("{name}.log")))?;
            assert!(log.contains("installed a snapshot"), "{log}");
            let members = client.member_list().await?.members;
            assert_eq!(members.len(), 4);
            let status = added.status(added.endpoints().next().unwrap().0).await?;
            retry(async || client.member_remove(status.header.unwrap().member_id).await).await;
            sleep(Duration::from_secs(2)).await;
        }
        assert_eq!(client.member_list().await?.members.len(), 3);
        Ok(())
    });
}

#[test]
fn backup_is_streamed_from_a_blocking_thread() {
    crate::without_faults().run(async |cluster| {
        let client = connect(&cluster);
        client.put("k", vec![7; 1 << 20]).await?;
        let mut snapshot = client.snapshot(client.endpoints().next().unwrap().0).await?;
        let mut size = 0;
        while let Some(part) = snapshot.next().await? {
            size += part.blob.len();
        }
        assert!(size > 1 << 20);
        Ok(())
    });
}
