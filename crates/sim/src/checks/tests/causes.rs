//! Makes healthy servers report failures, to test that the checks require a cause for each.

use std::time::Duration;

use kvraft_base::{Damage, Disk, DiskError, Index, MemberId, Ticket};
use kvraft_kv::{EvictionCause, PutRequest, Request, Requester};
use kvraft_replica::{ClientRequest, Failure, Fatal, Outcome, Reply};

use crate::{
    checks::{self, exemptions::exempt_if_unrepaired, may_be_low},
    plan::Plan,
    types::ClusterConfig,
    world::{Cause, Findings, Notice, World},
};

const RESERVE_BYTES: u64 = 8 << 20;

/// Three servers that have been undisturbed for longer than any cause lasts.
struct Cluster {
    world: World,
    leader: MemberId,
    follower: MemberId,
    bystander: MemberId,
}

impl Cluster {
    fn new() -> Self {
        let config =
            ClusterConfig { disk_reserve: RESERVE_BYTES, watchers: 1, ..ClusterConfig::plain() };
        let mut world = World::new(1, config, Plan::default());
        checks::all(&world).into_iter().for_each(|check| world.add_observer(check));
        world.begin();
        run(&mut world, 20);
        assert_eq!(world.findings().violation, None);
        let first = world.leader().unwrap().0 - 1;
        let [leader, follower, bystander] = [0, 1, 2].map(|it| MemberId((first + it) % 3 + 1));
        Self { world, leader, follower, bystander }
    }

    fn accepts(&mut self, notice: &Notice<'_>) -> bool {
        self.world.publish(notice);
        self.world.findings().violation.take().is_none()
    }

    /// Announces a put to the checks, without delivering it to the follower.
    fn announce_put(&mut self) -> Ticket {
        let id = self.follower;
        let put = PutRequest { key: "k".into(), ..PutRequest::default() };
        let ticket = self.world.ticket(id, |_, _| {});
        let command = self.world.command(id, ticket, Request::Put(put), Requester::server());
        let request = &ClientRequest::Propose(command.encode());
        assert!(self.accepts(&Notice::Request { id, ticket, request, operation: None }));
        ticket
    }

    fn accepts_outcome(&mut self, outcome: Outcome) -> bool {
        let reply = Reply { ticket: self.announce_put(), outcome, index: Index::ZERO };
        self.accepts(&Notice::Reply(self.follower, &reply))
    }

    fn accepts_exit(&mut self, damage: impl Into<Damage>) -> bool {
        self.accepts(&Notice::Exiting(self.follower, &Fatal::Damage(damage.into())))
    }

    fn fail_write(&self, path: &str) -> DiskError {
        self.world.servers[&self.follower].disk.create(path).unwrap().write_at(0, b"x").unwrap_err()
    }
}

fn run(world: &mut World, seconds: u64) {
    let end = world.now + Duration::from_secs(seconds);
    while world.now < end {
        world.step();
    }
}

#[test]
fn healthy_cluster_excuses_no_failure() {
    use Failure::{
        Busy, Damaged, LeaderChanged, NoLeader, NoRoom, Stalled, StateMissing, TooLarge,
    };
    let mut it = Cluster::new();
    for failure in [NoLeader, LeaderChanged, Busy, TooLarge, NoRoom, StateMissing, Stalled, Damaged]
    {
        assert!(!it.accepts_outcome(Outcome::Failed(failure)), "{failure}");
        assert!(!it.accepts_outcome(Outcome::Unknown(failure)), "{failure}");
    }
    for cause in [EvictionCause::Stalled, EvictionCause::Damaged] {
        assert!(!it.accepts(&Notice::WatchEvicted(it.follower, 1, cause)), "{cause:?}");
    }
    let mut status = it.world.servers.lanes(it.follower).unwrap().node.status();
    status.leader = None;
    it.world.record_turn(&status, Some(status.term), &[]);
    assert!(it.world.findings().violation.take().unwrap().message().contains("a healthy leader"));
}

#[test]
fn lost_frame_excuses_only_its_link_and_time() {
    let mut it = Cluster::new();
    let unknown = || Outcome::Unknown(Failure::LeaderChanged);
    it.world.on_frame_lost(it.bystander, it.leader);
    assert!(!it.accepts_outcome(unknown()));
    it.world.on_frame_lost(it.follower, it.leader);
    assert!(it.accepts_outcome(unknown()));
    run(&mut it.world, 1);
    assert!(!it.accepts_outcome(unknown()));
}

#[test]
fn dropped_request_is_detected_despite_an_unrelated_fault() {
    let mut it = Cluster::new();
    it.world.kill(it.bystander);
    it.announce_put();
    run(&mut it.world, 1);
    assert!(it.world.findings().violation.take().unwrap().message().contains("has not responded"));
}

#[test]
fn rejection_needs_a_recently_full_disk_that_the_quorum_needs() {
    let mut it = Cluster::new();
    let rejected = || Outcome::Failed(Failure::NoRoom);
    it.world.servers[&it.leader].disk.set_capacity(Some(10 * RESERVE_BYTES));
    assert!(!may_be_low(&it.world, it.leader));
    it.world.record_cause(it.follower, Cause::LowSpace);
    assert!(!it.accepts_outcome(rejected()));
    it.world.record_cause(it.leader, Cause::LowSpace);
    assert!(it.accepts_outcome(rejected()));
    run(&mut it.world, 9);
    assert!(!it.accepts_outcome(rejected()));
}

#[test]
fn pause_does_not_revive_an_expired_cause() {
    let mut it = Cluster::new();
    it.world.record_cause(it.follower, Cause::LowSpace);
    it.world.record_cause(it.follower, Cause::DiskFailure);
    run(&mut it.world, 5);
    it.world.pause(it.follower);
    assert!(!may_be_low(&it.world, it.follower));
    assert!(!it.world.had_disk_fault(it.follower, it.world.now));
}

#[test]
fn exit_needs_the_error_that_the_disk_returned() {
    let mut it = Cluster::new();
    it.world.servers[&it.follower].disk.arm_write_failure(1);
    let error = it.fail_write("file");
    assert!(it.accepts_exit(error.clone()));
    assert!(!it.accepts_exit(DiskError { operation: "sync", ..error.clone() }));
    it.world.kill(it.follower);
    assert!(!it.accepts_exit(error));
}

#[test]
fn full_disk_excuses_an_exit_only_without_a_reserve() {
    let mut it = Cluster::new();
    let disk = it.world.servers[&it.follower].disk.clone();
    disk.set_capacity(Some(0));
    it.world.server(it.follower).filled_to_bytes = Some(0);
    assert!(!it.accepts_exit(it.fail_write("file")), "the reserve file is unused");
    disk.remove("reserve").unwrap();
    assert!(it.accepts_exit(it.fail_write("file")));
    assert!(!it.accepts_exit(it.fail_write("table.new")), "a rewrite can wait");
    it.world.server(it.follower).filled_to_bytes = Some(RESERVE_BYTES);
    assert!(!it.accepts_exit(it.fail_write("file")), "the server has used up the space itself");
}

#[test]
fn damage_excuses_only_its_part_once_it_is_read() {
    let mut it = Cluster::new();
    let lost = |what: &str| Damage::Lost { what: what.into(), detail: String::new() };
    let disk = it.world.servers[&it.follower].disk.clone();
    it.world.server(it.follower).is_damaged = disk.damage("table", 0, 1);
    assert!(!it.accepts_exit(lost("table")));
    assert!(!exempt_if_unrepaired(
        &it.world.servers[&it.follower],
        &disk,
        &mut Findings::default()
    ));
    disk.open("table").unwrap().read_at(0, &mut [0]).unwrap();
    assert!(it.accepts_exit(lost("table")));
    assert!(!it.world.servers[&it.follower].has_read_bad_record());
    assert!(!it.accepts_exit(lost("journal/1.seg")));
    assert!(!it.accepts_exit(lost("records/1.rec")), "a record can be repaired");
}
