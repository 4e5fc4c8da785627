//! The servers of a world by id.

use std::{
    collections::BTreeMap,
    ops::{Deref, DerefMut},
};

use kvraft_base::MemberId;

use crate::world::host::server::{Lanes, Server};

#[derive(Default)]
pub(crate) struct Servers(BTreeMap<MemberId, Server>);

impl Servers {
    /// The lanes of a server, if it exists and is running.
    pub(crate) fn lanes(&self, id: MemberId) -> Option<&Lanes> {
        self.get(&id)?.lanes.as_ref()
    }

    pub(crate) fn lanes_mut(&mut self, id: MemberId) -> Option<&mut Lanes> {
        self.get_mut(&id)?.lanes.as_mut()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (MemberId, &Lanes)> {
        self.values().filter_map(|server| Some((server.id, server.lanes.as_ref()?)))
    }
}

impl Deref for Servers {
    type Target = BTreeMap<MemberId, Server>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Servers {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
