//! The files of a recording: numbered segments, evicted oldest first.
//!
//! Blocks count with their size before compression, because that determines the memory and time of
//! a replay. Files of earlier processes count with their size on disk.
//!
//! Invariant: only the owner can read them. They contain values, password hashes, and the token
//! signing key.

use std::{
    collections::VecDeque,
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use kvraft_replica::flight::{
    Cut, Follows, Header, Image, compress_block, end_block, header_bytes, image_block, seal_block,
};

use super::FlightConfig;
use crate::disk::give_to_owner;

/// The number of full segments that fit in the ring.
const SEGMENT_COUNT: u64 = 4;

/// Room for two block heads and the end block.
const END_SIZE_BYTES: u64 = 32;

const FILE_EXTENSION: &str = "flight";

pub(super) struct Ring {
    config: FlightConfig,
    /// The numbers and sizes of the closed files, oldest first.
    kept: VecDeque<(u64, u64)>,
    file: Option<File>,
    number: u64,
    /// The size of the current file. `head_bytes` is the size of its header and state image.
    size_bytes: u64,
    head_bytes: u64,
    /// The file offset of the next block. Invariant: `offset <= size_bytes`.
    offset: u64,
}

impl Ring {
    /// Opens the ring, including files from earlier runs.
    pub(super) fn open(config: FlightConfig) -> io::Result<Self> {
        create_directory(&config.directory)?;
        let kept: VecDeque<_> = flight_files(&config.directory)?
            .into_iter()
            .map(|(number, path)| Ok((number, fs::metadata(path)?.len())))
            .collect::<io::Result<_>>()?;
        let number = kept.back().map_or(0, |(number, _)| *number);
        Ok(Self { config, kept, file: None, number, size_bytes: 0, head_bytes: 0, offset: 0 })
    }

    fn segment_size_bytes(&self) -> u64 {
        self.config.size_bytes / SEGMENT_COUNT
    }

    /// Whether the current file has reached the segment size. Recorded inputs must also fill at
    /// least half that size, so that a large state image alone does not fill a file.
    pub(super) fn is_full(&self) -> bool {
        let input_bytes = self.size_bytes.saturating_sub(self.head_bytes);
        let segment_bytes = self.segment_size_bytes();
        self.file.is_some() && self.size_bytes >= segment_bytes && input_bytes >= segment_bytes / 2
    }

    /// Begins the next file with a state image. If the image is so large that it leaves no room for
    /// recorded inputs, creates no file and returns false.
    pub(super) fn begin(&mut self, image: &Image, follows: Follows) -> io::Result<bool> {
        self.close_file();
        let image = image_block(image);
        if image.len() as u64 > self.config.size_bytes - self.segment_size_bytes() {
            return Ok(false);
        }
        self.number += 1;
        self.size_bytes = 0;
        self.make_room(self.segment_size_bytes())?;
        let header = header_bytes(&Header {
            software: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.config.cluster,
            member: self.config.member,
            incarnation: self.config.incarnation,
            number: self.number,
            wall_ms: crate::os::wall_ms(),
            follows,
            is_redacted: false,
        });
        create_directory(&self.config.directory)?;
        let mut file = create(&path_of(&self.config.directory, self.number))?;
        file.write_all(&header)?;
        self.file = Some(file);
        self.size_bytes = header.len() as u64;
        self.offset = self.size_bytes;
        self.write_block(&image)?;
        self.head_bytes = self.size_bytes;
        Ok(true)
    }

    fn close_file(&mut self) {
        if self.file.take().is_some() {
            self.kept.push_back((self.number, self.size_bytes));
        }
    }

    /// Closes the current file.
    pub(super) fn end(&mut self, cut: Cut) -> io::Result<()> {
        self.write_block(&end_block(cut))?;
        self.close_file();
        Ok(())
    }

    /// Stops recording and deletes most of the files.
    pub(super) fn abort(&mut self) -> io::Result<()> {
        self.close_file();
        self.shrink()
    }

    /// Deletes the oldest files until the rest fit into a quarter of the ring. Always keeps the
    /// newest file.
    pub(super) fn shrink(&mut self) -> io::Result<()> {
        let mut kept: u64 = self.kept.iter().map(|(_, size)| *size).sum();
        while kept > self.segment_size_bytes() && self.kept.len() > 1 {
            let Some((number, size)) = self.kept.pop_front() else { break };
            self.remove(number)?;
            kept -= size;
        }
        Ok(())
    }

    /// Adds records to the current file, if there is one. If that file alone would exceed the ring,
    /// ends it and returns false. This happens when the core cannot take the next image in time.
    pub(super) fn append(&mut self, block: &[u8]) -> io::Result<bool> {
        let size_bytes = self.size_bytes + block.len() as u64 + END_SIZE_BYTES;
        if self.file.is_some() && size_bytes > self.config.size_bytes {
            self.end(Cut::Lost)?;
            return Ok(false);
        }
        self.write_block(block)?;
        Ok(true)
    }

    fn write_block(&mut self, block: &[u8]) -> io::Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        let stored = compress_block(block);
        let head = seal_block(self.offset, &stored);
        file.write_all(&head)?;
        file.write_all(&stored)?;
        self.offset += (head.len() + stored.len()) as u64;
        self.size_bytes += (head.len() + block.len()) as u64;
        self.make_room(0)
    }

    /// Removes the oldest files until `size_bytes` more fit.
    fn make_room(&mut self, size_bytes: u64) -> io::Result<()> {
        let kept: u64 = self.kept.iter().map(|(_, size)| *size).sum();
        let mut total_bytes = kept + self.size_bytes + size_bytes;
        while total_bytes > self.config.size_bytes
            && let Some((number, size)) = self.kept.pop_front()
        {
            self.remove(number)?;
            total_bytes -= size;
        }
        Ok(())
    }

    /// Removes a file, unless an operator has already deleted it.
    fn remove(&self, number: u64) -> io::Result<()> {
        match fs::remove_file(path_of(&self.config.directory, number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

/// Creates the directory if it is missing, but not its parent, the data directory.
fn create_directory(directory: &Path) -> io::Result<()> {
    if !directory.exists() {
        DirBuilder::new().mode(0o700).create(directory)?;
        give_to_owner(directory);
    }
    Ok(())
}

fn create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
    give_to_owner(path);
    Ok(file)
}

/// Removes group and other permissions from an existing recording.
pub(crate) fn make_private(directory: &Path) -> io::Result<()> {
    if !directory.is_dir() {
        return Ok(());
    }
    let restrict = |path: &Path, mode| match fs::metadata(path)?.permissions().mode() & 0o077 {
        0 => Ok(()),
        _ => fs::set_permissions(path, Permissions::from_mode(mode)),
    };
    restrict(directory, 0o700)?;
    flight_files(directory)?.iter().try_for_each(|(_, path)| restrict(path, 0o600))
}

fn path_of(directory: &Path, number: u64) -> PathBuf {
    directory.join(flight_file_name(number))
}

/// Returns the file name of segment `number`.
#[must_use]
pub fn flight_file_name(number: u64) -> String {
    format!("{number:012}.{FILE_EXTENSION}")
}

/// Returns the numbers and paths of a recording's files, oldest first.
///
/// # Errors
/// Any OS error from reading the directory.
pub fn flight_files(directory: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let is_recording = path.extension().is_some_and(|ending| ending == FILE_EXTENSION);
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        if is_recording && let Some(number) = number {
            found.push((number, path));
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use kvraft_base::{ClusterId, MemberId};

    use super::*;
    use crate::runtime::flight::{Item, Sink, write};

    fn open(directory: &Path) -> Ring {
        let directory = directory.to_owned();
        let cluster = ClusterId(1);
        let member = MemberId(1);
        let config = FlightConfig { directory, size_bytes: 4000, cluster, member, incarnation: 1 };
        Ring::open(config).unwrap()
    }

    #[test]
    fn recordings_are_private() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("flight");
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        make_private(&directory).unwrap();
        drop(open(&directory));
        let file = path_of(&directory, 1);
        drop(create(&file).unwrap());
        assert_eq!((mode(&directory), mode(&file)), (0o700, 0o600));
        fs::set_permissions(&directory, Permissions::from_mode(0o755)).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        make_private(&directory).unwrap();
        assert_eq!((mode(&directory), mode(&file)), (0o700, 0o600));
    }

    #[test]
    fn blocks_are_compressed_but_count_with_their_full_size() {
        let directory = tempfile::tempdir().unwrap();
        let path = path_of(directory.path(), 1);
        let mut ring = open(directory.path());
        ring.file = Some(create(&path).unwrap());
        ring.append(&[2; 1000]).unwrap();
        assert!(ring.is_full());
        assert!(fs::metadata(path).unwrap().len() < 100);
    }

    #[test]
    fn file_that_outgrows_the_ring_only_pauses_the_recording() {
        let directory = tempfile::tempdir().unwrap();
        let mut ring = open(directory.path());
        ring.file = Some(create(&path_of(directory.path(), 1)).unwrap());
        let sink = Sink::new(1000);
        (0..5).for_each(|_| sink.push(Item::Records(vec![2; 1000])));
        sink.state.lock().is_stopping = true;
        write(&sink, ring);
        assert!(!sink.has_failed.load(Ordering::Relaxed));
        assert!(sink.has_overflowed.load(Ordering::Relaxed));
    }

    /// If the disk fills up suddenly, the recorder frees most of its space.
    #[test]
    fn write_error_frees_most_of_the_ring() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        for number in 1..=4 {
            fs::write(path_of(path, number), vec![0; 1000]).unwrap();
        }
        let mut ring = open(path);
        // The fourth file is being written when the disk fills up.
        (ring.number, ring.size_bytes) = ring.kept.pop_back().unwrap();
        ring.file = Some(File::options().write(true).open("/dev/full").unwrap());
        let sink = Sink::new(1000);
        sink.push(Item::Records(vec![0; 100]));
        write(&sink, ring);
        let left: Vec<u64> = flight_files(path).unwrap().into_iter().map(|file| file.0).collect();
        assert_eq!(left, [4]);
    }
}
