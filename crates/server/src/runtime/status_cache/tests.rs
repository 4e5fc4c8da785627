use std::{
    pin::pin,
    sync::Arc,
    task::{Context, Wake, Waker},
};

use kvraft_base::{Instant, MemberId, MemberInfo, MembersDraft};
use kvraft_raft::{Config, Raft, Start};
use kvraft_replica::OperationCounts;

use super::*;

const ME: MemberId = MemberId(1);

fn status(leader: Option<MemberId>) -> ServerStatus {
    let peer_addresses = vec!["m1:1".to_owned()];
    let infos = [(ME, MemberInfo { peer_addresses, ..MemberInfo::default() })].into();
    let draft = MembersDraft { voters: [ME].into(), id_max: ME, infos, ..MembersDraft::default() };
    let start = Start::fresh(draft.finish().unwrap());
    let mut raft = Raft::new(Config::new(ME), start, 1, Instant::ZERO).unwrap().status();
    raft.leader = leader;
    ServerStatus {
        raft,
        is_current_leader: false,
        revision: 1,
        compacted: 0,
        key_count: 0,
        operation_counts: OperationCounts::default(),
        cluster_version: 1,
        out_of_space: Vec::new(),
        degraded_members: Vec::new(),
        condition: Condition::default(),
        raised_alarms: Vec::new(),
        limits: RequestLimits::default(),
        configured_limits: RequestLimits::default(),
    }
}

/// Reads the status at the moment at which it is woken, as a task on another thread can.
#[derive(Default)]
struct Reader {
    cache: StatusCache,
    has_read_old_status: Mutex<Option<bool>>,
}

impl Wake for Reader {
    fn wake(self: Arc<Self>) {
        let status = self.cache.snapshot.try_lock();
        let is_old = status.is_some_and(|it| it.as_ref().unwrap().raft.leader.is_none());
        *self.has_read_old_status.lock() = Some(is_old);
    }
}

#[test]
fn task_that_is_woken_by_a_new_leader_cannot_read_the_old_status() {
    let reader = Arc::new(Reader::default());
    reader.cache.publish(status(None));
    let mut leader_known = reader.cache.leader_known();
    let mut changed = pin!(leader_known.changed());
    let waker = Waker::from(Arc::clone(&reader));
    assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

    reader.cache.publish(status(Some(ME)));

    assert_eq!(*reader.has_read_old_status.lock(), Some(false));
}
