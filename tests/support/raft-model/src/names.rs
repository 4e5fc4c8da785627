//! Translates the server names 1, 2 and 3 between servers.
//!
//! Every server calls itself 1 and its neighbours 2 and 3. So the ids in a message, including those
//! in configuration entries, are translated in transit.

use bytes::Bytes;
use kvraft_base::{Entry, EntryKind, MemberId, Members, MembersDraft};
use kvraft_raft::{Body, Message};

/// A mapping of server ids: the new id, indexed by the old one.
pub(crate) type Renaming = [u64; 4];

pub(crate) const AS_IS: Renaming = [0, 1, 2, 3];
/// Swaps the right and left neighbours.
pub(crate) const MIRRORED: Renaming = [0, 1, 3, 2];
/// Translates server ids from one server's numbering to its right neighbour's.
pub(crate) const TO_RIGHT: Renaming = [0, 3, 1, 2];
/// Translates server ids from one server's numbering to its left neighbour's.
pub(crate) const TO_LEFT: Renaming = [0, 2, 3, 1];

pub(crate) fn member(id: MemberId, renaming: &Renaming) -> MemberId {
    let index = usize::try_from(id.0).expect("server ids are small");
    MemberId(renaming[index])
}

pub(crate) fn message(mut message: Message, renaming: &Renaming) -> Message {
    message.from = member(message.from, renaming);
    message.to = member(message.to, renaming);
    if let Body::Append { entries, .. } = &mut message.body {
        for entry in entries.iter_mut().filter(|entry| entry.kind == EntryKind::Config) {
            let payload = Bytes::from(payload(&entry.payload, renaming));
            *entry = Entry::new(entry.term, entry.index, entry.kind, payload);
        }
    }
    message
}

/// Renames all servers in an encoded configuration. All other payloads are empty.
pub(crate) fn payload(bytes: &[u8], renaming: &Renaming) -> Vec<u8> {
    let members = Members::decode(Bytes::copy_from_slice(bytes))
        .expect("only configuration entries have a payload");
    let MembersDraft { voters, voters_outgoing, learners, id_max, infos } = members.draft();
    let renamed = MembersDraft {
        voters: voters.into_iter().map(|id| member(id, renaming)).collect(),
        voters_outgoing: voters_outgoing.into_iter().map(|id| member(id, renaming)).collect(),
        learners: learners.into_iter().map(|(id, to)| (member(id, renaming), to)).collect(),
        id_max,
        infos: infos.into_iter().map(|(id, info)| (member(id, renaming), info)).collect(),
    };
    renamed.finish().expect("renaming keeps a configuration valid").encode().to_vec()
}
