//! Finds the keys that contain a text. etcd's API has no such filter, so all keys are read.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use kvraft_client::{Client, proto::etcdserverpb::RangeRequest};
use kvraft_keyspace::{Pages, prefix_bounds};
use memchr::memmem::Finder;
use serde::{Deserialize, Serialize};

use crate::data::{Base64, Reader};

/// A response ends at the first of these limits or at the request's, and names the key to continue from.
const KEYS_SIZE_BYTES_MAX: usize = 1 << 20;
const TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
pub(crate) struct SearchRequest {
    prefix: Base64,
    /// The case of ASCII letters is ignored.
    text: Base64,
    /// The `next` of the previous response.
    from: Option<Base64>,
    /// The maximum number of matches.
    limit: u8,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Matches {
    keys: Vec<Base64>,
    searched_count: u64,
    next: Option<Base64>,
    is_stale: bool,
}

pub(crate) async fn search(client: &Client, request: SearchRequest) -> Result<Matches> {
    let SearchRequest { prefix: Base64(prefix), text: Base64(text), from, limit } = request;
    let (first, range_end) = prefix_bounds(&prefix);
    let key = from.map(|from| from.0).filter(|from| from.starts_with(&prefix)).unwrap_or(first);
    let range = RangeRequest { key, keys_only: true, ..RangeRequest::default() };
    // Reading one key pins the revision, without counting the whole range.
    let mut reader = Reader::new(client);
    reader.range(range.clone()).await?;
    let Reader { revision, is_stale, .. } = reader;
    let range = RangeRequest { range_end, revision, serializable: is_stale, ..range };
    let mut pages = Pages::of_cluster(client, range, "search again");
    let text = text.to_ascii_lowercase();
    let finder = Finder::new(&text);
    let began = Instant::now();
    let mut size_bytes = 0;
    let mut matches = Matches { is_stale, ..Matches::default() };
    while let Some(record) = pages.next().await? {
        let is_full = matches.keys.len() == usize::from(limit) || size_bytes > KEYS_SIZE_BYTES_MAX;
        // Search at least one key, so that every request makes progress.
        let is_late = matches.searched_count > 0 && began.elapsed() > TIME_MAX;
        if is_full || is_late {
            matches.next = Some(Base64(record.key));
            break;
        }
        matches.searched_count += 1;
        if finder.find(&record.key.to_ascii_lowercase()).is_some() {
            size_bytes += record.key.len();
            // Copy the key, because a slice would keep its whole page in memory.
            matches.keys.push(Base64(Bytes::copy_from_slice(&record.key)));
        }
    }
    Ok(matches)
}
