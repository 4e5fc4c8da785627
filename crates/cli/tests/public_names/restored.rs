//! Names that 47c66c8 or 3c798cb8 had and 9baac237 lacked.

use std::time::Duration;

use kvraft_base::{
    Entry, EntryKind, Index, MemberId, Position, Reader, Term, Ticket, WriteId, Writer,
};
use kvraft_kv::{Kv, PermissionKind, Versions, WorkBudget};
use kvraft_raft::{Change, Config, Input, LeaseReads, Raft};
use kvraft_store::{ImportError, TableReader};

#[test]
fn variants_are_imported_through_former_names() {
    use kvraft_server::Lane::{Bulk, Control};
    use kvraft_sim::{Whom::Leader, Wish::Remove};

    assert_eq!(kvraft_server::ConnectionKind::ALL, [Control, Bulk]);
    assert_eq!(Remove(Leader).to_string(), "remove:leader");
}

fn _is_wake<S: kvraft_sim::stage::System>(input: &kvraft_sim::stage::Input<S>) -> bool {
    use kvraft_sim::stage::Heard::Wake;
    matches!(input, Wake)
}

#[test]
fn former_methods_return_the_results_of_the_current_ones() {
    let lease = Some(LeaseReads { drift_ppm_max: 0, margin: Duration::ZERO });
    let config = Config { lease, ..Config::new(MemberId(1)) };
    assert_eq!(config.lease_length(), Some(config.read_lease_duration().unwrap()));
    assert!(!ImportError::Incomplete { detail: String::new() }.is_want_of_room());
    assert_eq!(PermissionKind::of_number(1), Some(PermissionKind::Write));
    assert!(Kv::of_versions(Versions::OF_BUILD).checkpoint(1).is_none());

    let mut budget = WorkBudget::of_bytes(0);
    budget.give_back(WorkBudget::of_bytes(1));
    assert!(!budget.is_spent());

    let _ = (Raft::thinned, Raft::thaw, Raft::is_in_step, Raft::is_hollow);
    let _ = (Kv::settle, Kv::read_on, TableReader::condemn);
}

#[test]
fn raft_inputs_round_trip() {
    let ticket = Ticket(1);
    let peer = MemberId(2);
    let position = Position { term: Term(3), index: Index(4) };
    for input in [
        Input::Propose { ticket, kind: EntryKind::Command, payload: "x".into() },
        Input::Durable { write: WriteId(5) },
        Input::Fetched { id: 6, entries: None },
        Input::Fetched {
            id: 6,
            entries: Some(vec![Entry::new(Term(3), Index(4), EntryKind::Command, "x".into())]),
        },
        Input::SnapshotReport { to: peer, position: Some(position) },
        Input::ChangeMembers { ticket, changes: vec![Change::Remove { id: peer }] },
        Input::Transfer { ticket, to: Some(peer) },
    ] {
        let mut writer = Writer::new();
        input.encode(&mut writer);
        assert_eq!(Input::decode(&mut Reader::new(writer.finish())), Ok(input));
    }
}
