//! The encoding of metadata updates.

use bytes::Bytes;
use kvraft_base::{Index, LeaseId, Revision};
use kvraft_fuzzing::read_mutated;

use crate::{Metadata, MetadataChange, MetadataContent, MetadataUpdate};

#[test]
fn damaged_updates_are_rejected_or_round_trip() {
    let metadata =
        Metadata::new(Metadata::default().accounts().unwrap(), [(LeaseId(5), 60)].into());
    let index = Index(9);
    let revision = Revision(4);
    let edits = [metadata.diff(&Metadata::default()), Metadata::default().diff(&metadata)];
    let changes = edits.map(|edits| MetadataChange { index, revision, edits }).to_vec();
    let samples = [MetadataContent::Full(metadata), MetadataContent::Changes(changes)]
        .map(|content| MetadataUpdate { index, revision, content });
    for sample in &samples {
        assert_eq!(MetadataUpdate::decode(sample.encode()).as_ref(), Ok(sample));
    }
    read_mutated(&samples.map(|sample| sample.encode()), 2000, |bytes| {
        if let Ok(update) = MetadataUpdate::decode(Bytes::copy_from_slice(bytes)) {
            assert_eq!(MetadataUpdate::decode(update.encode()), Ok(update));
        }
    });
}
