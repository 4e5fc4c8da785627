//! Budgets for a server's resources: pure functions of measurements and settings.

mod space;

pub(crate) use self::space::{Purpose, SpaceBudget};
