//! Finds the deletions in a backup's history, which can be read only once and in order.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use super::{Deletion, Deletions, KEPT_COUNT_MAX, LISTED_COUNT_MAX, REVISION_GAP_MAX, add};
use crate::{
    kubernetes::{Facts, Location},
    revert::{Selection, kubernetes::with_contents},
};

/// The number of Kubernetes Namespaces whose deletion is tracked at a time.
const TERMINATING_COUNT_MAX: usize = 10_000;

/// A search that receives the changes of a range in revision order.
#[derive(Debug)]
pub struct SavedSearch {
    bounds: (Bytes, Bytes),
    namespace: Option<String>,
    kept: VecDeque<Deletion>,
    has_more: bool,
    /// The Namespaces whose deletion has begun, each with the revision before that and its keys.
    terminating: HashMap<Vec<u8>, (i64, Selection)>,
}

impl SavedSearch {
    /// Starts a search in a range, which `namespace` narrows as in a revert.
    #[must_use]
    pub fn new(bounds: (Bytes, Bytes), namespace: Option<&str>) -> Self {
        let namespace = namespace.map(str::to_owned);
        let terminating = HashMap::new();
        Self { bounds, namespace, kept: VecDeque::new(), has_more: false, terminating }
    }

    /// Whether the changes of this key must be added.
    #[must_use]
    pub fn covers(&self, key: &[u8]) -> bool {
        crate::contains(&self.bounds, key) && crate::is_in_namespace(key, self.namespace.as_deref())
    }

    /// Adds a put.
    pub fn on_put(&mut self, key: &[u8], value: &[u8], revision: i64) {
        // If this key's deletion were merged into an earlier one, the revert would miss the put.
        let is_near = |kept: &&mut Deletion| revision - kept.revisions.end() <= REVISION_GAP_MAX;
        for deletion in self.kept.iter_mut().rev().take_while(is_near) {
            if deletion.is_continued_by(key) {
                deletion.last_key = Bytes::new();
            }
        }
        // Decoding every object would be slow. For the others, the revert names an earlier revision.
        if Location::candidates(key).any(|location| with_contents(&location).is_some())
            && self.terminating.len() < TERMINATING_COUNT_MAX
            && let Some(facts) = Facts::read(key, value).filter(Facts::is_terminating)
            && let Some(whole) = with_contents(facts.location())
        {
            self.terminating.entry(key.to_vec()).or_insert((revision - 1, whole));
        }
    }

    /// Adds a deletion.
    pub fn on_delete(&mut self, key: &[u8], revision: i64) {
        add(&mut self.kept, key, revision);
        if let Some((intact, whole)) = self.terminating.remove(key)
            && let Some(deletion) = self.kept.back_mut()
        {
            deletion.intact_revision = Some(intact);
            deletion.selection = Some(whole);
        }
        self.has_more |= self.kept.len() > KEPT_COUNT_MAX && self.kept.pop_front().is_some();
    }

    /// Returns the newest deletions. The search has covered the revisions after `after_revision`.
    #[must_use]
    pub fn finish(self, after_revision: i64) -> Deletions {
        let Self { bounds, mut kept, has_more, .. } = self;
        let mut newest = Vec::new();
        while newest.len() < LISTED_COUNT_MAX
            && let Some(mut deletion) = kept.pop_back()
        {
            deletion.intact_revision.get_or_insert_with(|| deletion.revisions.start() - 1);
            let whole = deletion.selection.take();
            deletion.select(&bounds, whole, &mut kept);
            newest.insert(0, deletion);
        }
        Deletions { newest, has_more: has_more || !kept.is_empty(), after_revision }
    }
}
