//! Checks of the state that running servers store, and of their response to damage.

pub(super) mod contents;
pub(super) mod discards;
pub(super) mod durability;
pub(super) mod exits;
pub(super) mod grants;
pub(super) mod integrity;
pub(super) mod recounts;
pub(super) mod states;
