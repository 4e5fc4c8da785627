//! Helpers for the simulated disk.

use kvraft_base::Prng;
use kvraft_simdisk::{ContentLoss, CrashPolicy, NameLoss, SimDisk};

/// An empty disk on which a crash may leave a sector at any version since the last sync.
pub(crate) fn new_disk() -> SimDisk {
    SimDisk::default().with_intermediate_versions()
}

/// The effect of a power loss on unsynced changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    All,
    Nothing,
    /// Each sector and directory change is kept or lost at random, using this seed.
    Torn(u64),
}

/// Returns `Loss::All`, `Loss::Nothing`, and `torn_count` random losses. Their seeds differ for
/// each crash point `at`.
pub(crate) fn losses(at: u64, torn_count: u64) -> impl Iterator<Item = Loss> {
    let torn = (0..torn_count).map(move |draw| Loss::Torn(torn_count * at + draw));
    [Loss::All, Loss::Nothing].into_iter().chain(torn)
}

pub(crate) trait DiskExt {
    fn after_crash(&self, loss: Loss) -> SimDisk;

    /// Returns a copy of the disk after a process restart: nothing is lost, and nothing is synced.
    fn after_restart(&self) -> SimDisk;

    /// Flips bits of a byte, and syncs the file.
    fn flip(&self, path: &str, offset: usize, mask: u8);

    /// Returns the path and the contents of every file.
    fn files(&self) -> Vec<(String, Vec<u8>)>;

    /// Returns the paths of the journal's segments, oldest first.
    fn segments(&self) -> Vec<String>;
}

impl DiskExt for SimDisk {
    fn files(&self) -> Vec<(String, Vec<u8>)> {
        self.paths().into_iter().map(|path| (path.clone(), self.contents(&path))).collect()
    }

    fn after_crash(&self, loss: Loss) -> SimDisk {
        let content = ContentLoss::Each { kept: 1, lost: 1, torn: 0 };
        let (seed, policy) = match loss {
            Loss::All => (0, CrashPolicy::LOSE_ALL),
            Loss::Nothing => (0, CrashPolicy::KEEP_ALL),
            Loss::Torn(seed) => (seed, CrashPolicy { content, names: NameLoss::Each }),
        };
        let copy = self.copy();
        copy.crash(&mut Prng::new(seed), policy);
        copy.reboot()
    }

    fn after_restart(&self) -> SimDisk {
        let copy = self.copy();
        copy.sever();
        copy.reboot()
    }

    fn flip(&self, path: &str, offset: usize, mask: u8) {
        let mut bytes = self.contents(path);
        bytes[offset] ^= mask;
        self.set_contents(path, &bytes);
    }

    fn segments(&self) -> Vec<String> {
        self.paths().into_iter().filter(|path| path.ends_with(".seg")).collect()
    }
}
