//! Errors from reading a bbolt file.

use kvraft_base::DiskError;

/// The reason why a file cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BoltError {
    /// Neither meta page is valid.
    #[error("not an etcd database, or its header is damaged: {detail}")]
    Foreign {
        /// Description of the problem.
        detail: String,
    },
    /// The file is shorter than its meta page states.
    #[error("the file is truncated: it has {found} bytes, expected {wanted}")]
    Short {
        /// The actual size in bytes.
        found: u64,
        /// The size according to the meta page.
        wanted: u64,
    },
    /// A page is inconsistent with itself or with other pages.
    #[error("damaged at page {page}, offset {offset}: {detail}")]
    Damaged {
        /// The page number.
        page: u64,
        /// The page's offset in the file.
        offset: u64,
        /// Description of the problem.
        detail: String,
    },
    /// The disk failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
}
