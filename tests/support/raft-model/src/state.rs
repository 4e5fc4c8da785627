//! The group's state: three servers in a ring, their in-flight messages, and history variables.
//!
//! Rotating or mirroring the ring yields an equivalent group, and only one of these six is
//! explored. All six have the same [`Hash`], which is the checker's only way to distinguish states.

use std::hash::{Hash, Hasher};

use kvraft_base::mix;

use crate::{
    node::EntryTag,
    rules::Rule,
    table::{Digest, MessageId, NodeId},
};

/// Servers in the group.
pub const SERVER_COUNT: usize = 3;

/// The state of the group, including in-flight messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// The servers, in ring order.
    pub servers: [Server; SERVER_COUNT],
    /// Every entry that any server has known to be committed, from index 1.
    pub committed: Vec<Committed>,
    /// For each term, starting at 1, a bitmask of the servers elected in it. A mask is cleared once
    /// no server can win that term any more.
    pub leaders: Vec<u8>,
    /// The highest term that any server has been in.
    pub term_seen: u64,
    /// Client proposals so far.
    pub proposal_count: u8,
    /// Changes of the configuration so far.
    pub change_count: u8,
    /// Crashes so far.
    pub crash_count: u8,
    /// A rule that the last step violated. Such a state has no successors.
    pub violated: Option<Rule>,
}

/// One position in the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The server's state.
    pub node: NodeId,
    /// The digest of the server's state.
    pub digest: Digest,
    /// All messages sent to the server that can still have an effect, sorted by id.
    pub inbox: Vec<MessageId>,
    /// The sum of the digests of the messages in the inbox.
    pub inbox_digest: Digest,
    /// The votes that the server has sent. Each is a term and a bitmask of candidates, indexed by
    /// their ids relative to this server. Terms before its durable term are dropped.
    pub votes: Vec<(u64, u8)>,
}

/// An entry that was committed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Committed {
    /// The entry.
    pub tag: EntryTag,
    /// The term of the leader that committed it.
    pub term: u64,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let as_is = self.servers.each_ref().map(|server| server.digest(false));
        let mirrored = self.servers.each_ref().map(|server| server.digest(true));
        let mut least = u64::MAX;
        for first in 0..SERVER_COUNT {
            let turned = |at: usize| (first + at) % SERVER_COUNT;
            let reflected = |at: usize| (first + SERVER_COUNT - at) % SERVER_COUNT;
            least = least.min(self.arranged(|at| (turned(at), as_is[turned(at)])));
            least = least.min(self.arranged(|at| (reflected(at), mirrored[reflected(at)])));
        }
        least.hash(state);
        (self.term_seen, self.proposal_count, self.change_count, self.crash_count, self.violated)
            .hash(state);
        self.committed.hash(state);
    }
}

impl State {
    /// The digest of one rotation or reflection of the ring. `place` maps each position to the
    /// server placed there and that server's digest.
    fn arranged(&self, place: impl Fn(usize) -> (usize, u64)) -> u64 {
        let mut digest = 0;
        let mut leaders = 0u64;
        for at in 0..SERVER_COUNT {
            let (server, its_digest) = place(at);
            digest = mix(digest ^ its_digest);
            for mask in &self.leaders {
                leaders = leaders << 1 | u64::from(mask >> server & 1);
            }
        }
        mix(digest ^ mix(leaders))
    }
}

impl Server {
    fn digest(&self, mirrored: bool) -> u64 {
        let of = |digest: &Digest| if mirrored { digest.mirrored } else { digest.as_is };
        let mut digest = mix(of(&self.digest) ^ mix(of(&self.inbox_digest)));
        for (term, names) in &self.votes {
            // Bits 1, 2 and 3 stand for this server and its right and left neighbours.
            let swapped = names & 0b0010 | (names & 0b0100) << 1 | (names & 0b1000) >> 1;
            let names = if mirrored { swapped } else { *names };
            digest = mix(digest ^ (*term << 8 | u64::from(names)));
        }
        digest
    }

    /// Adds a message to the inbox unless it is present.
    pub fn put(&mut self, message: MessageId, digest: Digest) {
        let Err(at) = self.inbox.binary_search(&message) else { return };
        self.inbox.insert(at, message);
        self.inbox_digest = self.inbox_digest.plus(digest);
    }

    /// Filters the inbox. For each message, `keep` returns whether to keep it and the message's
    /// digest.
    pub fn retain(&mut self, mut keep: impl FnMut(MessageId) -> (bool, Digest)) {
        let total = &mut self.inbox_digest;
        self.inbox.retain(|message| {
            let (keeps, digest) = keep(*message);
            if !keeps {
                *total = total.minus(digest);
            }
            keeps
        });
    }
}

impl Digest {
    fn plus(self, other: Self) -> Self {
        Self {
            as_is: self.as_is.wrapping_add(other.as_is),
            mirrored: self.mirrored.wrapping_add(other.mirrored),
        }
    }

    fn minus(self, other: Self) -> Self {
        Self {
            as_is: self.as_is.wrapping_sub(other.as_is),
            mirrored: self.mirrored.wrapping_sub(other.mirrored),
        }
    }
}
