//! Detects the loss of the newest manifests, after which an older one would appear to be current.
//!
//! A receipt is an object that is named after a confirmed commit. Only some commits get one,
//! because it costs as much as the commit.
//!
//! Invariant: `newest receipt <= newest manifest`, unless a manifest is lost.

use anyhow::Result;
use object_store::PutMode;

use super::{Store, commits::newest_number, manifest::NUMBER_MAX, store};

const RECEIPTS: &str = "receipts/";

/// Names count up, so that a listing can start after the delete markers of a versioned bucket.
fn name(number: u64) -> String {
    format!("{RECEIPTS}{number:018}")
}

fn parse_name(found: &str) -> Option<u64> {
    let number = found.strip_prefix(RECEIPTS)?.parse().ok()?;
    (number < NUMBER_MAX && name(number) == found).then_some(number)
}

pub(super) async fn create(store: &Store, confirmed: u64) -> store::Result<()> {
    store.put(&name(confirmed), "kvraft".into(), PutMode::Overwrite).await.map(drop)
}

/// Returns the number of a lost manifest that is newer than manifest `read` and all existing ones.
pub(super) async fn find_lost_manifest(store: &Store, read: u64) -> Result<Option<u64>> {
    let Some(receipt) = list_after(store, read).await?.pop() else { return Ok(None) };
    // A running writer may have committed since `read`.
    let newest = newest_number(store).await?;
    Ok((newest < Some(receipt)).then_some(receipt))
}

/// Deletes the receipts after `pruned` except the newest, and returns the next call's `pruned`.
pub(super) async fn prune(store: &Store, pruned: u64) -> store::Result<u64> {
    let mut numbers = list_after(store, pruned).await?;
    let Some(newest) = numbers.pop() else { return Ok(pruned) };
    store.delete(numbers.into_iter().map(name)).await?;
    Ok(newest - 1)
}

/// The first receipts after `number`, in ascending order. They fill at most one page.
async fn list_after(store: &Store, number: u64) -> store::Result<Vec<u64>> {
    let mut listing = store.list(RECEIPTS).after(&name(number));
    let mut numbers = Vec::new();
    while numbers.is_empty()
        && let Some(page) = listing.next_page().await?
    {
        numbers.extend(page.iter().filter_map(|(it, _)| parse_name(it)).filter(|it| *it > number));
    }
    numbers.sort_unstable();
    Ok(numbers)
}
