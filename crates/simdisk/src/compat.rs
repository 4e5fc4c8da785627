//! Deprecated method aliases, kept for compatibility.

use super::{ChangePoint, SimDisk};

impl SimDisk {
    /// The former name of [`SimDisk::set_crash_point`].
    #[deprecated(note = "it is called `set_crash_point` now")]
    pub fn arm_fuse(&self, change_count: u64) {
        self.set_crash_point(change_count);
    }

    /// The former name of [`SimDisk::set_crash_point_at`].
    #[deprecated(note = "it is called `set_crash_point_at` now")]
    pub fn arm_fuse_at(&self, point: ChangePoint, change_count: u64) {
        self.set_crash_point_at(point, change_count);
    }

    /// The former name of [`SimDisk::clear_crash_point`].
    #[deprecated(note = "it is called `clear_crash_point` now")]
    pub fn disarm_fuse(&self) {
        self.clear_crash_point();
    }

    /// The former name of [`SimDisk::has_lost_power`].
    #[deprecated(note = "it is called `has_lost_power` now")]
    #[must_use]
    pub fn is_fuse_blown(&self) -> bool {
        self.has_lost_power()
    }

    /// The former name of [`SimDisk::has_falsely_clean_pages`].
    #[deprecated(note = "it is called `has_falsely_clean_pages` now")]
    #[must_use]
    pub fn is_forsaken(&self) -> bool {
        self.has_falsely_clean_pages()
    }
}
