//! Programs spawn the client's futures, and rustdoc does not show whether a future is `Send`.

use kvraft_client::{Builder, Error, NewMember, Pipeline};

fn _futures_are_send(builder: Builder, pipeline: Pipeline) {
    tokio::spawn(async move {
        let Ok(client) = builder.connect().await else { return Ok(()) };
        client.put("key", "value").await?;
        client.get("key").await?;
        client.delete("key").await?;
        client.txn(Default::default()).await?;
        client.member_add(["127.0.0.1:2380"], NewMember::Voter).await?;
        let _ = pipeline.put("key", "value").await;
        Ok::<(), Error>(())
    });
}
