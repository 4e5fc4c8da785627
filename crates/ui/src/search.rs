//! Finds the keys that contain a text. etcd's API has no such filter, so all keys are read.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use kvraft_client::{Client, proto::etcdserverpb::RangeRequest};
use kvraft_keyspace::Pages;
use memchr::memmem::Finder;
use serde::{Deserialize, Serialize};

use crate::data::{Base64, Reader, Scope, is_before};

/// A response ends at the first of these limits or at the request's, and names the key to continue from.
const KEYS_SIZE_BYTES_MAX: usize = 1 << 20;
const TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
pub(crate) struct SearchRequest {
    #[serde(flatten)]
    scope: Scope,
    /// Its case is ignored.
    text: Base64,
    /// The maximum number of matches. With 0, the response only reports the revision.
    limit: u8,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Matches {
    keys: Vec<Base64>,
    searched_count: u64,
    next: Option<Base64>,
    revision: i64,
    is_stale: bool,
}

pub(crate) async fn search(client: &Client, request: SearchRequest) -> Result<Matches> {
    let SearchRequest { scope, text: Base64(text), limit } = request;
    let (key, range_end) = scope.bounds();
    if !is_before(&key, &range_end) {
        return Ok(Matches::default());
    }
    let range = RangeRequest { key, keys_only: true, ..RangeRequest::default() };
    // Reading one key pins the revision, without counting the whole range.
    let mut reader = Reader::new(client);
    reader.range(range.clone()).await?;
    let Reader { revision, is_stale, .. } = reader;
    let range = RangeRequest { range_end, revision, serializable: is_stale, ..range };
    let mut pages = Pages::of_cluster(client, range, "search again");
    let text = fold_case(&text);
    let finder = Finder::new(&text);
    let began = Instant::now();
    let mut size_bytes = 0;
    let mut matches = Matches { revision, is_stale, ..Matches::default() };
    while let Some(record) = pages.next().await? {
        let is_full = matches.keys.len() == usize::from(limit) || size_bytes > KEYS_SIZE_BYTES_MAX;
        // Search at least one key, so that every request makes progress.
        let is_late = matches.searched_count > 0 && began.elapsed() > TIME_MAX;
        if is_full || is_late {
            matches.next = Some(Base64(record.key));
            break;
        }
        matches.searched_count += 1;
        if finder.find(&fold_case(&record.key)).is_some() {
            size_bytes += record.key.len();
            // Copy the key, because a slice would keep its whole page in memory.
            matches.keys.push(Base64(Bytes::copy_from_slice(&record.key)));
        }
    }
    Ok(matches)
}

/// Maps all cases of a letter to the same bytes, and keeps the bytes that are not UTF-8.
fn fold_case(bytes: &[u8]) -> Vec<u8> {
    if bytes.is_ascii() {
        return bytes.to_ascii_lowercase();
    }
    let mut folded = Vec::new();
    for chunk in bytes.utf8_chunks() {
        // Lower case alone would keep `ς` apart from `σ`, and `ß` from `ss`.
        let upper = chunk.valid().to_lowercase().to_uppercase();
        folded.extend(upper.chars().flat_map(char::to_lowercase).collect::<String>().bytes());
        folded.extend(chunk.invalid());
    }
    folded
}

#[cfg(test)]
mod tests {
    use super::fold_case;

    #[test]
    fn all_cases_of_a_text_fold_to_the_same_bytes() {
        for (left, right) in [("ÉCOLE", "école"), ("ΟΔΟΣ", "οδοσ"), ("STRAẞE", "strasse")]
        {
            assert_eq!(fold_case(left.as_bytes()), fold_case(right.as_bytes()), "{left}");
        }
        assert_eq!(fold_case(b"A\xff\xc3\x89\xc3"), b"a\xff\xc3\xa9\xc3");
    }
}
