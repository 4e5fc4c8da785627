//! The small files of a data directory, and file operations that the journal and table share.

pub(crate) mod binding;
pub(crate) mod detached;
pub(crate) mod held;
pub(crate) mod identity;
pub(crate) mod install;
pub(crate) mod new_cluster;
pub(crate) mod peers;
pub(crate) mod replacement;
pub(crate) mod restore;
pub(crate) mod small_file;
pub(crate) mod table_files;
pub(crate) mod unreadable;
