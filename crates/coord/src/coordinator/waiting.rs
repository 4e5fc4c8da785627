//! Reports what a new cluster waits for, to the operator and to the waiting servers and clients.

use std::{collections::BTreeSet, time::Duration};

use kvraft_base::Instant;

use super::{Coordinator, Event, Output};
use crate::message::{ToClient, ToServer};

/// A shorter wait is not reported, so that processes that start together print nothing.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Debug)]
pub(super) struct Wait {
    awaited: String,
    since: Instant,
    is_announced: bool,
}

impl Coordinator {
    /// The last announcement, if it still holds.
    pub(super) fn announced_wait(&self) -> Option<&str> {
        let wait = self.wait.as_ref()?;
        wait.is_announced.then_some(&wait.awaited)
    }

    pub(super) fn announce_wait(&mut self, now: Instant, out: &mut Vec<Output>) {
        let current = self.wait.take();
        let Some(awaited) = self.awaited() else { return };
        let mut wait = match current {
            Some(wait) if wait.awaited == awaited => wait,
            _ => Wait { awaited, since: now, is_announced: false },
        };
        if !wait.is_announced && now.since(wait.since) >= ANNOUNCE_DELAY {
            wait.is_announced = true;
            out.push(Output::Event(Event::Waiting(wait.awaited.clone())));
            for (link, _) in self.gathering.values().filter(|(_, hello)| hello.wants_progress) {
                out.push(Output::Server(*link, ToServer::Waiting(wait.awaited.clone())));
            }
            for (link, _) in self.clients.iter().filter(|(_, client)| client.wants_progress) {
                out.push(Output::Client(*link, ToClient::Waiting(wait.awaited.clone())));
            }
        }
        self.wait = Some(wait);
    }

    fn awaited(&self) -> Option<String> {
        if self.have_all_joined {
            return self.leader.is_none().then(|| "a leader".to_owned());
        }
        let joined = self.servers.iter().filter(|(_, server)| server.has_joined).map(|(id, _)| id);
        let present: BTreeSet<u64> = joined.chain(self.gathering.keys()).copied().collect();
        let count = self.settings.num_servers.saturating_sub(present.len());
        let usual_ids = (1..).take(self.settings.num_servers);
        let missing: Vec<u64> = usual_ids.filter(|id| !present.contains(id)).collect();
        Some(match &missing[..] {
            // The ids are not 1 to `num_servers`, so the missing servers cannot be named.
            _ if missing.len() != count && count == 1 => "1 more server".to_owned(),
            _ if missing.len() != count => format!("{count} more servers"),
            [] => return None,
            [only] => format!("server {only}"),
            [others @ .., last] => {
                let others: Vec<String> = others.iter().map(u64::to_string).collect();
                format!("servers {} and {last}", others.join(", "))
            }
        })
    }
}
