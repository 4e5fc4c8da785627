//! Tests intact, damaged, unsupported and oversized compressed files.

use std::io::Write as _;

use flate2::{Compression, read::GzEncoder, write::DeflateEncoder};
use kvraft_backup::bolt::BoltWriter;
use kvraft_fuzzing::{read_bounded, read_mutated};
use kvraft_simdisk::SimDisk;

use super::*;

fn database(value_size_bytes: usize) -> Vec<u8> {
    let disk = SimDisk::default();
    let file = disk.set_contents("db", &[]);
    let mut writer = BoltWriter::new(&*file);
    writer.bucket("key").unwrap();
    writer.put(b"k", &vec![7; value_size_bytes]).unwrap();
    writer.finish().unwrap();
    disk.contents("db")
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = Vec::new();
    GzEncoder::new(bytes, Compression::fast()).read_to_end(&mut packed).unwrap();
    packed
}

/// As in the files of k3s, the sizes follow the data.
fn zip(files: &[&[u8]], method: CompressionMethod) -> Vec<u8> {
    let mut archive = rawzip::ZipArchiveWriter::new(Vec::new());
    archive.new_dir("backups/").create().unwrap();
    for bytes in files {
        let builder = archive.new_file("backups/snapshot").compression_method(method);
        let (mut entry, config) = builder.start().unwrap();
        let encoder: Box<dyn io::Write> = match method {
            CompressionMethod::STORE => Box::new(&mut entry),
            _ => Box::new(DeflateEncoder::new(&mut entry, Compression::fast())),
        };
        let mut writer = config.wrap(encoder);
        writer.write_all(bytes).unwrap();
        let (_, descriptor) = writer.finish().unwrap();
        entry.finish(descriptor).unwrap();
    }
    archive.finish().unwrap()
}

fn all_formats(bytes: &[u8]) -> [Vec<u8>; 3] {
    [
        gzip(bytes),
        zip(&[bytes], CompressionMethod::DEFLATE),
        zip(&[bytes], CompressionMethod::STORE),
    ]
}

fn unpacked(packed: &[u8]) -> Result<Vec<u8>> {
    let file = unpack(SimDisk::default().set_contents("file", packed), &())?;
    Ok(file.read_vec(0, usize::try_from(file.size()?)?)?)
}

#[test]
fn every_format_yields_the_original() {
    for plain in [1, 600_000].map(database) {
        let two_members = [gzip(&plain[..100]), gzip(&plain[100..])].concat();
        for packed in all_formats(&plain).iter().chain([&two_members, &plain]) {
            assert!(unpacked(packed).unwrap() == plain);
        }
    }
}

#[test]
fn mutated_file_never_yields_other_content() {
    let plain = database(1);
    read_mutated(&all_formats(&plain), 1500, |packed| {
        if let Ok(bytes) = unpacked(packed) {
            assert!(bytes == plain || bytes == packed);
        }
    });
}

#[test]
fn rejection_names_the_cause() {
    let plain = database(1);
    let [gzipped, zipped, _] = all_formats(&plain);
    for (packed, cause) in [
        (&gzipped[..gzipped.len() - 1], FAILED),
        (&zipped[..zipped.len() - 1], FAILED),
        (&gzip(b"text"), "not an etcd database"),
        (&gzip(&gzipped), "content is in gzip format"),
        (&gzip(&[&[0; 257][..], b"ustar"].concat()), "content is in tar format"),
        (b"BZh9", "file is in bzip2 format"),
        (&zip(&[], CompressionMethod::STORE), "has no file"),
        (&zip(&[&plain, &plain], CompressionMethod::STORE), "has several files"),
        (&zip(&[&plain], CompressionMethod::ZSTD), "compression method"),
    ] {
        let error = format!("{:#}", unpacked(packed).unwrap_err());
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn unpacked_size_and_memory_are_bounded() {
    let refusal = |start: &[u8]| {
        let mut content = start.chain(io::repeat(0)).take(2 * TAIL_SIZE_BYTES_MAX);
        format!("{:#}", copy_database(&mut content, &()).unwrap_err())
    };
    let mut plain = database(1);
    assert!(refusal(&[]).contains("not an etcd database"));
    read_bounded(&plain, |plain| assert!(refusal(plain).contains("far larger")));
    // Raise the page count in the first meta page, and update its FNV-1a checksum.
    plain[56..64].copy_from_slice(&(1_u64 << 50).to_le_bytes());
    let mix = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let sum = plain[16..72].iter().fold(0xcbf2_9ce4_8422_2325, mix);
    plain[72..80].copy_from_slice(&sum.to_le_bytes());
    assert!(refusal(&plain[..80]).contains("unpacking needs 4 EiB"));
}
