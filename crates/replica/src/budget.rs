//! Budgets for a server's resources: pure functions of measurements and settings.

mod memory;
mod space;

pub use self::memory::{MemoryBudget, MemoryPressure, MemoryShare};
pub use self::space::shares::{DiskShare, DiskSize};
pub(crate) use self::space::{Purpose, SpaceBudget};
