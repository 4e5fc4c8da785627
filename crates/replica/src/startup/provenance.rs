//! Decides whether a server's data belongs to the cluster that its peers report.
//!
//! Equal cluster ids prove nothing: two deployments of one manifest have the same ids and
//! addresses. The proof is a random directory id that both sides have recorded, or the founding id.

use kvraft_base::{ClusterId, Disk};
use kvraft_kv::StateHeader;
use kvraft_store::{Directories, OwnerEvidence};

use super::PeerReport;

/// The ids that tie a data directory to its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// The cluster id, if it is known.
    pub cluster: Option<ClusterId>,
    /// The founding id, or 0 if there is none or it is unreadable.
    pub founding: u64,
    /// The data directory ids that this directory has recorded.
    pub directories: Directories,
    /// False if the directory has never held a log entry, so that replacing it loses nothing.
    pub has_data: bool,
}

/// The reason why a server must leave its data directory as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForeignData {
    /// The cluster ids differ.
    #[error("it holds data of cluster {stored:x}, but this server is listed in cluster {listed:x}")]
    Cluster {
        /// The cluster id in the directory.
        stored: ClusterId,
        /// The id of the cluster that lists this server's address.
        listed: ClusterId,
    },
    /// The founding ids differ.
    #[error("it holds data of another cluster with the same ids")]
    Founding,
    /// The directory and the cluster have no id in common that would be a proof.
    #[error("its data cannot be shown to belong to the cluster that lists this server")]
    Unproven,
}

impl Provenance {
    /// Reads a directory that may be damaged, without changing it.
    #[must_use]
    pub fn read(disk: &dyn Disk) -> Self {
        let OwnerEvidence { cluster, directories, table, has_data } = OwnerEvidence::read(disk);
        let founding = StateHeader::read_founding(&table).unwrap_or(0);
        Self { cluster, founding, directories, has_data }
    }

    /// Whether one of the peers proves that the data belongs to `cluster`.
    #[must_use]
    pub(crate) fn belongs_to(&self, cluster: ClusterId, reports: &[PeerReport]) -> bool {
        reports.iter().any(|report| report.cluster == cluster && self.compare(report).is_ok())
    }

    /// Checks that the data belongs to the cluster of `report`. Any peer of that cluster in
    /// `reports` may supply the proof.
    pub(super) fn check(
        &self,
        report: &PeerReport,
        reports: &[PeerReport],
    ) -> Result<(), ForeignData> {
        let ids = |it: &PeerReport| (it.cluster, it.founding);
        let is_proof = |it: &PeerReport| ids(it) == ids(report) && self.compare(it).is_ok();
        if !self.has_data || reports.iter().any(is_proof) { Ok(()) } else { self.compare(report) }
    }

    fn compare(&self, report: &PeerReport) -> Result<(), ForeignData> {
        if let Some(stored) = self.cluster.filter(|stored| *stored != report.cluster) {
            return Err(ForeignData::Cluster { stored, listed: report.cluster });
        }
        let have_founding = self.founding != 0 && report.founding != 0;
        if have_founding && self.founding != report.founding {
            return Err(ForeignData::Founding);
        }
        let is_equal = |(id, own)| report.directories.get(id).map(|reported| reported == own);
        let comparisons: Vec<bool> = self.directories.iter().filter_map(is_equal).collect();
        let shares_directory = comparisons.contains(&true);
        // Clusters that were restored from one backup have equal founding ids. The data of such a
        // twin has recorded other directories for the same member ids.
        let is_twin = comparisons.contains(&false) || self.directories.contains_key(&report.member);
        let shares_founding = have_founding && !is_twin;
        if shares_directory || shares_founding { Ok(()) } else { Err(ForeignData::Unproven) }
    }
}
