//! Every case in which a check is relaxed, or a fault is held back or undone.
//!
//! Each is a limit of the product, which `docs/reference/guarantees.md` documents. A run counts
//! the uses under the exemption's name, and `kvraft sim --stats` prints the counts.

use kvraft_simdisk::{Incident, SimDisk};

use crate::{
    types::Exemption,
    world::{Findings, Server},
};

macro_rules! exemptions {
    ($($(#[$doc:meta])* $constant:ident: $name:literal,)*) => {
        $($(#[$doc])* pub(crate) const $constant: Exemption = Exemption($name);)*

        /// All exemptions.
        pub(crate) const ALL: &[Exemption] = &[$($constant),*];
    };
}

exemptions! {
    /// A fault or a membership change was skipped, because no quorum would have been left with the
    /// data.
    QUORUM_NEEDS_DATA: "quorum-needs-data",
    /// Damage was undone in data that a server has not read yet: an interrupted snapshot, or a
    /// sector that only the simulator's final check reads.
    UNREAD_DAMAGE: "unread-damage",
    /// A server exited or failed to start because of injected damage, or lost data to it.
    DAMAGED_DISK: "damaged-disk",
    /// A read, backup or recovery from one disk failed or was skipped because of its damage.
    UNREPAIRED_DISK: "unrepaired-disk",
    /// A server exited or failed to start with an error that its disk had returned.
    FAILED_DISK: "failed-disk",
    /// A server that was low on space was not required to lead, replicate or accept puts.
    LOW_DISK: "low-disk",
    /// A fault that would have zeroed a sector of the journal's last batches was skipped.
    ZEROED_TAIL: "zeroed-tail",
    /// A member without its disk delayed a new cluster version, or allowed more elections.
    LOST_MEMBER: "lost-member",
    /// An initial member that can no longer be admitted was given up.
    STRANDED_FOUNDER: "stranded-founder",
    /// An outdated volume was emptied by hand, because no peer could prove its origin.
    UNPROVEN_VOLUME: "unproven-volume",
    /// Other files had filled a disk, and were deleted. Deleting keys cannot free that space.
    FOREIGN_FILES: "foreign-files",
    /// A small disk was enlarged, because its server had no space for entries or for a snapshot.
    ENLARGED_DISK: "enlarged-disk",
    /// A table fitted on its disk only as a sparse file.
    SPARSE_FILES: "sparse-files",
    /// A key was written, so that another compaction could free a full follower of its tombstones.
    KEPT_TOMBSTONES: "kept-tombstones",
    /// A quota was too small for the final write, even without keys.
    TINY_QUOTA: "tiny-quota",
    /// A leader's clock ran faster than `clock-drift-max` allows, so leases were measured by it.
    FAST_CLOCK: "fast-clock",
    /// A suspended machine's wall clock kept running, because the run has lease reads.
    FROZEN_CLOCKS: "frozen-clocks",
    /// With one-way links, only the servers that reach the leader had to apply and serve.
    ONE_WAY_LINKS: "one-way-links",
    /// Leader priorities were not required to take effect, because connections kept breaking.
    BREAKING_CONNECTIONS: "breaking-connections",
    /// A copy was accepted as a moved server, after its original had been absent for a while.
    ABSENT_ORIGINAL: "absent-original",
    /// A file was kept for a snapshot transfer to an unreachable server, or an interrupted one.
    OPEN_TRANSFER: "open-transfer",
    /// The log grew too long for further trials on copies of the disks.
    LONG_LOG: "long-log",
    /// A cluster that must keep reporting or polling was not required to come to rest.
    PERIODIC_WORK: "periodic-work",
}

/// Whether work on `copy`, a copy of a server's disk, may fail under [`UNREPAIRED_DISK`]: it or
/// the server has read unrepaired damage, or the table was discarded. Counts that use.
pub(super) fn exempt_if_unrepaired(server: &Server, copy: &SimDisk, out: &mut Findings) -> bool {
    let has_read_damage = (server.is_damaged || server.has_flipped_records)
        && copy.has_incident(Incident::is_bad_read);
    out.counts.add_if(UNREPAIRED_DISK, has_read_damage || server.has_discarded_table)
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_exemption_is_a_documented_limit() {
        let page = include_str!("../../../../docs/internals/simulator.md");
        for super::Exemption(name) in super::ALL {
            assert!(page.contains(&format!("`{name}`")), "simulator.md lacks {name}");
        }
    }
}
