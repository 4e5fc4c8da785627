//! Checks that a root password enables authentication before its server serves, and only once.

use kvraft_base::{Index, MemberId};

use crate::{
    model::State,
    types::Rule,
    world::{Findings, Notice, Observer, World},
};

/// A decision of a server that has started with a root password.
#[derive(Debug)]
pub(crate) enum RootReport {
    /// The server proposes the setup, after a read at this index.
    Proposing(MemberId, Index),
    /// The server begins to serve clients.
    Serving(MemberId),
}

impl RootReport {
    /// The hash of the configured password.
    pub(crate) const HASH: &str = "configured";
}

pub(crate) struct RootSetups;

impl Observer for RootSetups {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        let first_enabled = |upto: Index| {
            let mut states = (0..=upto.0).filter_map(|index| world.ledger.model.at(Index(index)));
            states.find(|state| state.accounts.is_enabled())
        };
        let has_password = |state: &State| {
            let root = state.accounts.passwords.get(&b"root"[..]);
            root.is_some_and(|(password, _)| password.hash == RootReport::HASH && !password.none)
        };
        let detail = match notice.report() {
            Some(&RootReport::Proposing(id, index)) if first_enabled(index).is_some() => {
                format!("server {id} resets root, although authentication was enabled before")
            }
            Some(RootReport::Serving(id))
                if !first_enabled(world.ledger.end()).is_some_and(has_password) =>
            {
                format!("server {id} serves before authentication is enabled with its password")
            }
            _ => return,
        };
        out.fail(Rule::RootPasswordAppliesOnce, detail);
    }
}
