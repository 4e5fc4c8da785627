//! Decoding of corrupted or forged frames.

use kvraft_base::{Entry, EntryKind, LeaseId, MemberInfo, MembersError};
use kvraft_fuzzing::read_mutated;
use kvraft_raft::{AppendOutcome, Body, InfoUpdate};

use super::*;

const ATTEMPT: Attempt = Attempt { incarnation: 1, ticket: Ticket(2), number: 3 };
const POSITION: Position = Position { term: Term(4), index: Index(5) };

fn info() -> MemberInfo {
    let addresses = vec!["127.0.0.1:2380".to_owned()];
    MemberInfo {
        name: "one".into(),
        peer_addresses: addresses.clone(),
        client_addresses: addresses,
    }
}

fn messages() -> Vec<Message> {
    let payload = Bytes::from_static(b"payload");
    let entries = vec![
        Entry::new(Term(4), Index(6), EntryKind::Command, payload),
        Entry::new(Term(4), Index(7), EntryKind::Noop, Bytes::new()),
    ];
    let commit = Index(5);
    let last = Index(7);
    let rejected = POSITION;
    let hint = Position::ZERO;
    let conflict = AppendOutcome::Conflict { rejected, hint, commit, last };
    let bodies = [
        Body::Append { prev: POSITION, commit, entries },
        Body::VoteRequest { last: POSITION, transfer: true },
        Body::AppendAnswer { outcome: conflict },
        Body::HeartbeatAnswer { round: 1, received: last, last, matched: POSITION },
        Body::ReadAnswer { context: 8, index: Some(commit) },
    ];
    let message = |body| Message { from: MemberId(1), to: MemberId(2), term: Term(4), body };
    bodies.into_iter().map(message).collect()
}

fn refusals() -> impl Iterator<Item = ForwardRefusal> {
    let id = MemberId(1);
    let id_max = MemberId(2);
    let impossible = [
        MembersError::NoVoters,
        MembersError::TooManyVoters(8),
        MembersError::TooManyLearners(9),
        MembersError::NoId,
        MembersError::VoterAndLearner(id),
        MembersError::NoIdLeft,
        MembersError::IdAboveMax(id),
        MembersError::InfoOfNobody(id),
        MembersError::InfoTooLarge(id),
    ];
    let changes = [
        ChangeError::Empty,
        ChangeError::TooMany(31),
        ChangeError::Repeated(id),
        ChangeError::AlreadyMember(id),
        ChangeError::IdReused { id, id_max },
        ChangeError::UnknownMember(id),
        ChangeError::NotALearner(id),
        ChangeError::NotAVoter(id),
        ChangeError::NotInStep(id),
    ];
    let changes = changes.into_iter().chain(impossible.map(ChangeError::Impossible));
    let others = [
        ForwardRefusal::Busy,
        ForwardRefusal::NotLeader { leader: None },
        ForwardRefusal::NotLeader { leader: Some(id) },
        ForwardRefusal::TooLarge,
        ForwardRefusal::LogIncomplete,
        ForwardRefusal::Malformed,
        ForwardRefusal::ChangePending { index: Index(4) },
        ForwardRefusal::TermNotCommitted,
    ];
    others.into_iter().chain(changes.map(ForwardRefusal::Change))
}

fn frames() -> Vec<Frame> {
    let attempt = ATTEMPT;
    let position = POSITION;
    let id = MemberId(9);
    let changes = vec![
        Change::AddVoter { id, info: info() },
        Change::AddLearner { id, info: info(), promote: true },
        Change::Remove { id },
        Change::Promote { id },
        Change::Demote { id },
        Change::Update { id, info: InfoUpdate::from(info()) },
    ];
    let mut members = Members::new([MemberId(1), MemberId(2)]).unwrap().draft();
    members.infos.insert(MemberId(1), info());
    let greeting = DiskIdentity {
        directory: 1,
        founding: 2,
        is_new: false,
        knows: 3,
        confirmed: position,
        wants_answer: true,
    };
    let round = Round { incarnation: 1, number: 2 };
    let versions = Versions::OF_BUILD;
    let bytes = Bytes::from_static(b"rows");
    let frames = [
        Frame::Raft(messages()),
        Frame::Forward { attempt, scope: None, command: Bytes::from_static(b"command") },
        Frame::Forward {
            attempt,
            scope: Some(ForwardScope { term: Term(3), floor: 2 }),
            command: Bytes::from_static(b"command"),
        },
        Frame::ForwardChange { attempt, changes },
        Frame::ForwardLease { attempt, ask: LeaseRequest { lease: LeaseId(7), renew: true } },
        Frame::LeaseResponse { attempt, told: Some(LeaseTime { ttl_s: 60, left_ms: 59_000 }) },
        Frame::ChangeDone { attempt, index: Index(3), members: members.finish().unwrap() },
        Frame::ForwardLost { attempt },
        Frame::VersionsWanted { round },
        Frame::Versions { round, versions },
        Frame::DiskIdentity(greeting),
        Frame::Room { refuses_growth: true },
        Frame::NeededForQuorum { configured: Index(9) },
        Frame::DeletionLimit(None),
        Frame::DeletionLimit(Some(DeletionLimit { size_bytes: 5, applied: Index(9) })),
        Frame::Health(Health::DiskLow),
        Frame::Priority { priority: 7, is_ready: true },
        Frame::Limits(RequestLimits::DEFAULT),
        Frame::SnapshotChunk(SnapshotChunk { term: Term(4), position, seq: 6, bytes }),
        Frame::SnapshotTaken { position, seq: SEQ_INSTALLED },
        Frame::SnapshotUnknown { position },
    ];
    let refused = refusals().map(|reason| Frame::ForwardRefused { attempt, reason });
    frames.into_iter().chain(refused).collect()
}

/// A truncated frame is rejected. A mutated frame is either rejected or decodes to one that
/// round-trips.
#[test]
fn damaged_frames_are_refused_or_read() {
    let encoded: Vec<Bytes> = frames().iter().map(Frame::encode).collect();
    for (frame, encoded) in frames().into_iter().zip(&encoded) {
        assert_eq!(Frame::decode(encoded.clone()), Ok(frame));
        for size in 0..encoded.len() {
            assert!(Frame::decode(encoded.slice(..size)).is_err(), "{size}");
        }
    }
    read_mutated(&encoded, 40_000, |bytes| {
        let bytes = Bytes::copy_from_slice(bytes);
        drop((Frame::answer_to_dropped(&bytes), Frame::head(&bytes), Frame::chunk_head(&bytes)));
        if let Ok(frame) = Frame::decode(bytes) {
            assert_eq!(Frame::decode(frame.encode()), Ok(frame));
        }
    });
}
