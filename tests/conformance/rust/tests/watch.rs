//! Puts and a watch with the unmodified crate `etcd-client`. Every seed must repeat exactly.

use std::time::Duration;

use etcd_client::{Client, Error, WatchOptions};
use kvraft_test::Simulation;
use tokio::time::sleep;

const PACE: Duration = Duration::from_millis(200);
const LAST_VALUE: u8 = 25;

async fn write(mut client: Client) {
    for value in 1..=LAST_VALUE {
        while client.put("key", [value], None).await.is_err() {
            sleep(PACE).await;
        }
        sleep(PACE).await;
    }
}

/// Follows the key from `revision` on, until it has its last value.
async fn follow(client: &mut Client, revision: &mut i64) -> Result<(), Error> {
    let options = WatchOptions::new().with_start_revision(*revision);
    let mut stream = client.watch("key", Some(options)).await?;
    while let Some(response) = stream.message().await? {
        for pair in response.events().iter().filter_map(|event| event.kv()) {
            assert_eq!(pair.mod_revision(), *revision);
            *revision += 1;
            if pair.value() == [LAST_VALUE] {
                return Ok(());
            }
        }
    }
    Err(Error::WatchError("the stream ended".to_owned()))
}

#[test]
fn watch_receives_every_put() {
    Simulation::new().faults("cluster").repeat_all_seeds().run(async |cluster| {
        let mut client = Client::connect(cluster.endpoints(), None).await?;
        let writer = tokio::spawn(write(client.clone()));
        let mut revision = 2;
        while follow(&mut client, &mut revision).await.is_err() {
            sleep(PACE).await;
        }
        Ok(writer.await?)
    });
}
