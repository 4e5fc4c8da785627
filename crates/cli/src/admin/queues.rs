//! The part of `kvraft top` that shows whose requests the servers are queueing.

use std::cmp::Reverse;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures::future::join_all;
use kvraft_base::Escaped;
use kvraft_client::{Client, proto::kvraft::v1::Queue};
use serde_json::{Value, json};

use crate::common::tables::table;

/// The longest queues of a cluster, each with the endpoint of its server.
pub(super) struct Queues(Vec<(String, Queue)>);

impl Queues {
    /// Fetches the `rows` longest queues of the cluster. Errors are ignored: older servers do not
    /// implement this request, and any other failure is reported by the other requests of `kvraft
    /// top`.
    pub(super) async fn fetch(client: &Client, rows: u32) -> Self {
        let of_server = client.endpoints().map(|(endpoint, name)| async move {
            let queues = client.queues(endpoint, rows).await.unwrap_or_default().queues;
            queues.into_iter().map(move |queue| (name.to_string(), queue))
        });
        let mut all: Vec<_> = join_all(of_server).await.into_iter().flatten().collect();
        all.sort_by_key(|(_, queue)| Reverse(queue.count));
        all.truncate(usize::try_from(rows).unwrap_or(usize::MAX));
        Self(all)
    }

    /// A table, or nothing if no request is queued.
    pub(super) fn describe(&self) -> String {
        let row = |(server, queue): &(String, Queue)| {
            [
                queue.client.clone(),
                Escaped(queue.user.as_bytes()).to_string(),
                Escaped(&queue.prefix).to_string(),
                server.clone(),
                queue.class.replace('_', " "),
                queue.count.to_string(),
                format!("{} ms", queue.waited_ms),
            ]
        };
        let header = ["queued client", "user", "prefix", "server", "kind", "requests", "waiting"];
        if self.0.is_empty() { String::new() } else { table(header, self.0.iter().map(row)) }
    }

    pub(super) fn to_json(&self) -> Value {
        let entry = |(server, queue): &(String, Queue)| {
            json!({
                "client": queue.client,
                "user": queue.user,
                "prefix": STANDARD.encode(&queue.prefix),
                "server": server,
                "class": queue.class,
                "count": queue.count,
                "waitedMs": queue.waited_ms,
            })
        };
        self.0.iter().map(entry).collect()
    }
}
