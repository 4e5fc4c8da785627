//! Fuzzes restore with well-formed etcd database files that contain arbitrary rows. The input is a
//! list of rows, each a bucket number, a key and a value. If the restore succeeds, its result must
//! pass verification.

#![no_main]

use std::collections::BTreeMap;

use bytes::Bytes;
use kvraft_backup::{EtcdFile, NewCluster, RestoreOptions, bolt::BoltWriter, restore, verify};
use kvraft_base::{DecodeError, Disk, MemberId, Members, Reader};
use kvraft_simdisk::{DiskCosts, SimDisk};
use libfuzzer_sys::fuzz_target;

const BUCKETS: [&str; 6] = ["auth", "authRoles", "authUsers", "key", "lease", "meta"];

type Rows = BTreeMap<Bytes, Bytes>;

fuzz_target!(|data: &[u8]| {
    let mut buckets = [const { Rows::new() }; BUCKETS.len()];
    let mut reader = Reader::new(Bytes::copy_from_slice(data));
    while let Ok((bucket, key, value)) = row(&mut reader) {
        if !key.is_empty() {
            buckets[bucket % BUCKETS.len()].insert(key, value);
        }
    }
    let disk = SimDisk::new("disk", DiskCosts::FREE);
    let file = disk.create("file").expect("no fault is injected");
    let mut writer = BoltWriter::new(&*file);
    for (name, rows) in BUCKETS.into_iter().zip(&buckets) {
        writer.bucket(name).expect("no fault is injected");
        rows.iter().for_each(|(key, row)| writer.put(key, row).expect("no fault is injected"));
    }
    writer.finish().expect("no fault is injected");
    let members = Members::new([MemberId(1)]).expect("one member");
    let new = NewCluster { token: "test".into(), member: MemberId(1), members, directory: 1 };
    let Ok(file) = EtcdFile::open(&*file) else { return };
    let disk = SimDisk::new("restored", DiskCosts::FREE);
    if let Ok(restored) = restore(&disk, &file, &new, RestoreOptions::default(), &mut |_| true) {
        verify(&disk, &restored).expect("restored data must be servable");
    }
});

fn row(reader: &mut Reader) -> Result<(usize, Bytes, Bytes), DecodeError> {
    Ok((reader.u8("bucket")?.into(), reader.bytes("key")?, reader.bytes("value")?))
}
