//! Applies the defaults for a small disk to the settings that are not explicit.

use kvraft_replica::{DiskShare, DiskSize, MemoryBudget};

use super::{ServerConfig, keys::FLIGHT_RECORDER_DEFAULT, memory::FLIGHT_RECORDER};

impl ServerConfig {
    /// Lowers the sizes that are not set explicitly to their shares of the memory and the disk.
    pub(crate) fn fit(&mut self, budget: MemoryBudget, disk: DiskSize) {
        self.limits.fit(budget, disk, &self.given_keys);
        let is_given = self.given_keys.contains(FLIGHT_RECORDER);
        if !is_given && self.flight_recorder == FLIGHT_RECORDER_DEFAULT {
            self.flight_recorder = disk.cap(self.flight_recorder, DiskShare::File);
        }
    }

    /// The `disk-reserve` with which the server will run on `disk`.
    pub(crate) fn reserve_on(&self, disk: DiskSize) -> u64 {
        let mut limits = self.limits.clone();
        limits.fit(MemoryBudget::new(u64::MAX), disk, &self.given_keys);
        limits.disk_reserve
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{ConfigFile, tests::SMALLEST},
        *,
    };

    /// Returns the reserve, a journal segment, the retained entries and the flight recorder.
    fn sizes_mib(text: &str, overrides: &[&str], disk_bytes: u64) -> [u64; 4] {
        let mut file = ConfigFile::parse(text).unwrap();
        for setting in overrides {
            file.set(setting).unwrap();
        }
        let mut config = file.resolve_with(None).unwrap();
        let disk = DiskSize::new(disk_bytes);
        let reserve = config.reserve_on(disk);
        config.fit(MemoryBudget::new(u64::MAX), disk);
        config.validate().unwrap();
        let ServerConfig { limits, flight_recorder, .. } = config;
        assert_eq!(limits.disk_reserve, reserve);
        let sizes = [reserve, limits.journal_segment_size, limits.retained_size, flight_recorder];
        sizes.map(|size| size >> 20)
    }

    #[test]
    fn defaults_follow_the_size_of_a_small_disk() {
        let printed = ConfigFile::parse(SMALLEST).unwrap().to_toml();
        for text in [SMALLEST, &printed] {
            assert_eq!(sizes_mib(text, &[], 0), [4, 1, 1, 1]);
            assert_eq!(sizes_mib(text, &[], 64 << 20), [8, 2, 2, 2]);
            assert_eq!(sizes_mib(text, &[], 512 << 20), [64; 4]);
            assert_eq!(sizes_mib(text, &[], u64::MAX), [64; 4]);
        }
    }

    #[test]
    fn reserve_covers_a_raised_request_limit() {
        let overrides = ["limits.max-request-bytes=8MiB"];
        assert_eq!(sizes_mib(SMALLEST, &overrides, 64 << 20), [20, 2, 2, 2]);
    }

    #[test]
    fn explicit_sizes_are_kept_on_a_small_disk() {
        let text = format!("{SMALLEST}flight-recorder = '64MiB'\nlimits.retained-size = '64MiB'");
        assert_eq!(sizes_mib(&text, &["limits.disk-reserve=0"], 64 << 20), [0, 2, 64, 64]);
        let overrides = ["limits.disk-reserve=64MiB", "flight-recorder=64MiB"];
        assert_eq!(sizes_mib(SMALLEST, &overrides, 64 << 20), [64, 2, 2, 64]);
    }
}
