//! Tests of backup, restore and disaster recovery on a simulated disk.

mod archive;
mod etcd;
mod recover;
