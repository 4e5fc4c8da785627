//! Lists objects page by page, so that memory does not depend on their number.

use object_store::list::PaginatedListOptions;

use super::{
    Store,
    store::{PAGE_COUNT_MAX, Result},
};

/// The usual size of one object's entry in a listing.
const ENTRY_SIZE_BYTES: u64 = 256;

pub(super) struct Listing<'a> {
    store: &'a Store,
    start: &'a str,
    /// The request for the next page, or `None` after the last one.
    next: Option<PaginatedListOptions>,
}

impl Store {
    /// Lists the objects whose names begin with `start`.
    pub(super) fn list<'a>(&'a self, start: &'a str) -> Listing<'a> {
        Listing { store: self, start, next: Some(PaginatedListOptions::default()) }
    }

    /// Deletes the objects whose names begin with `start` and satisfy `is_unused`.
    pub(super) async fn delete_if(
        &self,
        start: &str,
        is_unused: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let mut listing = self.list(start);
        while let Some(page) = listing.next_page().await? {
            let names = page.into_iter().map(|(name, _)| name);
            self.delete(names.filter(|name| is_unused(name))).await?;
        }
        Ok(())
    }
}

impl Listing<'_> {
    pub(super) fn with_page_size(self, count: usize) -> Self {
        let next = PaginatedListOptions { max_keys: Some(count), ..Default::default() };
        Self { next: Some(next), ..self }
    }

    /// Skips the names up to `name`.
    pub(super) fn after(self, name: &str) -> Self {
        let offset = Some(self.store.key(name).to_string());
        Self { next: self.next.map(|next| PaginatedListOptions { offset, ..next }), ..self }
    }

    /// Returns names and sizes.
    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<(String, u64)>>> {
        let Some(options) = self.next.take() else { return Ok(None) };
        let store = self.store;
        let folder = match store.key("").as_ref() {
            "" => String::new(),
            prefix => format!("{prefix}/"),
        };
        let start = format!("{folder}{}", self.start);
        let size_bytes = options.max_keys.unwrap_or(PAGE_COUNT_MAX) as u64 * ENTRY_SIZE_BYTES;
        let list = || store.backend.list_paginated(Some(&start), options.clone());
        let page = store.request("list", "", size_bytes, list).await?;
        let page_token = page.page_token.filter(|token| !token.is_empty());
        if page_token.is_some() {
            if page_token == options.page_token {
                return Err(store.error("list", "", "the store repeats a page of its listing"));
            }
            self.next = Some(PaginatedListOptions { page_token, ..options });
        }
        let objects = page.result.objects.iter().filter_map(|object| {
            let name = object.location.as_ref().strip_prefix(&folder)?;
            Some((name.to_owned(), object.size))
        });
        Ok(Some(objects.collect()))
    }
}
