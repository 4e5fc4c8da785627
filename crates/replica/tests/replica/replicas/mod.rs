//! Tests of whole servers, each with all lanes and a simulated disk, that are stepped manually:
//! joining, falling behind the journal, losing the table, client responses, and recordings.

mod comparison;
mod disk_states;
mod index;
mod limits;
mod lost_records;
mod recordings;
mod redacted;
mod repair;
mod requests;
mod snapshots;
mod space;
mod two_clusters;
