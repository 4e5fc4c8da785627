//! Generates faults that isolate a leader from its peers but not from its clients, to test which
//! requests it still serves.

use std::time::Duration;

use kvraft_base::{Instant, MemberId, Prng};

use super::draw_server;
use crate::{
    clock::RATE_PPM,
    network::{Endpoint, Partition},
    plan::{Fault, MemberChoice, RunConfig, Target},
};

/// Stresses the leader lease: clocks drift as far apart as allowed, and the leader is cut off from
/// the servers with the fast clocks.
pub(super) fn draw_usurp(
    config: &RunConfig,
    prng: &mut Prng,
    from: Instant,
    until: Instant,
) -> Vec<(Instant, Fault)> {
    let server = draw_server(config, prng);
    let target = Target::Server(server);
    let (slowest, fastest) = config.drift_ppm;
    let slowest = slowest.max(USURP_PPM.0);
    let fastest = fastest.min(USURP_PPM.1);
    let to = Some(MemberChoice::Member(server));
    let cut_at = from + prng.duration(Duration::ZERO, until.since(from));
    // The isolation lasts longer than the election timeout of most runs, so that another leader is
    // elected meanwhile.
    let until = cut_at + prng.duration(Duration::from_millis(500), USURP_LENGTH_MAX);
    let mut faults = vec![
        (from, Fault::Transfer(to)),
        (from, Fault::Drift { target: Target::All, rate_ppm: fastest }),
        (from, Fault::Drift { target, rate_ppm: slowest }),
    ];
    match prng.below(3) {
        0 => faults.extend(draw_follower_restarts(config, prng, server, from, cut_at)),
        1 => faults.extend(draw_late_responses(config, prng, server, cut_at)),
        _ => {}
    }
    faults.extend([
        (cut_at, Fault::Partition(Partition::Isolate(server))),
        (until, Fault::Heal),
        (until, Fault::Drift { target: Target::All, rate_ppm: RATE_PPM }),
    ]);
    faults
}

/// Tests that a follower's lease promise to the leader survives a restart. One follower is cut off
/// from the leader long enough to campaign, and the other followers restart at the moment when the
/// leader is isolated.
fn draw_follower_restarts(
    config: &RunConfig,
    prng: &mut Prng,
    leader: MemberId,
    from: Instant,
    cut_at: Instant,
) -> Vec<(Instant, Fault)> {
    let mut others = config.servers();
    others.retain(|server| *server != leader);
    let Some(usurper) = prng.pick(&others).copied() else { return Vec::new() };
    let one = Endpoint::Server(leader);
    let other = Endpoint::Server(usurper);
    let back_at = cut_at + prng.duration(Duration::from_millis(1), Duration::from_millis(20));
    let mut faults = vec![
        (from, Fault::Block { from: one, to: other }),
        (from, Fault::Block { from: other, to: one }),
    ];
    for server in others.into_iter().filter(|server| *server != usurper) {
        faults.push((cut_at, Fault::Kill(Target::Server(server))));
        faults.push((back_at, Fault::Restart(Target::Server(server))));
    }
    faults
}

/// Tests that late responses do not extend the leader's lease. The leader's messages are blocked
/// for a while before it is isolated, and the responses to its earlier messages arrive just before
/// the isolation.
fn draw_late_responses(
    config: &RunConfig,
    prng: &mut Prng,
    leader: MemberId,
    cut_at: Instant,
) -> Vec<(Instant, Fault)> {
    let late = prng.duration(Duration::from_millis(20), LATE_MAX);
    let from = Instant(cut_at.0.saturating_sub(u64::try_from(late.as_nanos()).unwrap_or(u64::MAX)));
    let lasts = cut_at.since(from).saturating_sub(Duration::from_millis(2));
    let others = config.servers().into_iter().filter(|server| *server != leader);
    let held = others.map(|server| {
        let from = Endpoint::Server(server);
        let to = Endpoint::Server(leader);
        Fault::Clog { from, to, lasts }
    });
    let mut faults: Vec<_> = held.map(|fault| (from, fault)).collect();
    // Block the leader's messages, so that the delayed responses only acknowledge messages sent
    // before the delay began.
    faults.push((from + Duration::from_millis(1), Fault::Partition(Partition::Mute(leader))));
    faults
}

/// The maximum delay of the followers' responses to the leader. In most runs, it is too short to
/// make the leader step down.
const LATE_MAX: Duration = Duration::from_millis(400);

/// The maximum time that a leader is isolated, unless another repair comes first.
const USURP_LENGTH_MAX: Duration = Duration::from_secs(4);

/// The slowest and fastest clock rates while a leader is isolated.
const USURP_PPM: (u64, u64) = (800_000, 1_200_000);
