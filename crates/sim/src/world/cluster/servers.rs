//! The servers of a world by id. Every event looks up a server, so lookups use the id as a direct
//! index while ids are consecutive from 1, and binary search otherwise.

use std::ops::Index;

use kvraft_base::MemberId;

use crate::world::host::server::{Lanes, Server};

#[derive(Default)]
pub(crate) struct Servers(Vec<Server>);

impl Servers {
    /// The index of a server in the vector, or `Err` with the index at which to insert it.
    fn place(&self, id: MemberId) -> Result<usize, usize> {
        let usual = usize::try_from(id.0).unwrap_or_default().wrapping_sub(1);
        match self.0.get(usual) {
            Some(server) if server.id == id => Ok(usual),
            _ => self.0.binary_search_by_key(&id, |server| server.id),
        }
    }

    /// # Panics
    /// Panics if a server with that id exists.
    pub(crate) fn insert(&mut self, server: Server) {
        let place = self.place(server.id).expect_err("member ids are unique");
        self.0.insert(place, server);
    }

    pub(crate) fn get(&self, id: &MemberId) -> Option<&Server> {
        self.place(*id).ok().map(|place| &self.0[place])
    }

    pub(crate) fn get_mut(&mut self, id: &MemberId) -> Option<&mut Server> {
        self.place(*id).ok().map(|place| &mut self.0[place])
    }

    /// The lanes of a server, if it exists and is running.
    pub(crate) fn lanes(&self, id: MemberId) -> Option<&Lanes> {
        self.get(&id)?.lanes.as_ref()
    }

    pub(crate) fn lanes_mut(&mut self, id: MemberId) -> Option<&mut Lanes> {
        self.get_mut(&id)?.lanes.as_mut()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (MemberId, &Lanes)> {
        self.0.iter().filter_map(|server| Some((server.id, server.lanes.as_ref()?)))
    }

    pub(crate) fn contains_key(&self, id: &MemberId) -> bool {
        self.place(*id).is_ok()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &MemberId> {
        self.0.iter().map(|server| &server.id)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Server> {
        self.0.iter()
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut Server> {
        self.0.iter_mut()
    }
}

impl Index<&MemberId> for Servers {
    type Output = Server;

    fn index(&self, id: &MemberId) -> &Server {
        self.get(id).expect("the server exists")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Build;
    use kvraft_simdisk::{DiskCosts, SimDisk};

    #[test]
    fn lookup_handles_sparse_ids() {
        let mut servers = Servers::default();
        for id in [1, 2, 9, 4].map(MemberId) {
            servers.insert(Server::new(id, SimDisk::new("disk", DiskCosts::FREE), Build::New));
        }
        let ids: Vec<u64> = servers.keys().map(|id| id.0).collect();
        assert_eq!(ids, [1, 2, 4, 9]);
        for id in 0..12 {
            let found = servers.get(&MemberId(id)).map(|server| server.id.0);
            assert_eq!(found, ids.contains(&id).then_some(id));
        }
    }
}
