//! Budgets for a server's resources: pure functions of measurements and settings.

mod memory;
mod space;

pub(crate) use self::memory::INLINE_PAIRS_BYTES;
pub use self::memory::{MemoryBudget, MemoryShare};
pub use self::space::shares::{DiskShare, DiskSize};
pub(crate) use self::space::{Purpose, SpaceBudget};
