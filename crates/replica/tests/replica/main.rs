//! Tests of single lanes and of whole replicas, stepped manually.

mod damaged;
mod harness;
mod journal_lane;
mod nodes;
mod replicas;
mod table_lane;
mod unreadable;
