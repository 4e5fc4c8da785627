//! Process-wide resources: blocking threads, memory pages, open files and standard output.

pub(crate) mod blocking;
pub(crate) mod memory;
pub(crate) mod open_files;
pub(crate) mod output;
