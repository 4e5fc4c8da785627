use kvraft_base::Prng;

use super::*;

/// A pool of 100 bytes with a queue of 20 callers, whose handle is their client.
fn new_memory() -> ClientMemory<u64> {
    ClientMemory::new(20, 100)
}

fn reserve(memory: &mut ClientMemory<u64>, client: u64, size_bytes: usize) -> Reserved {
    let demand = Demand { client, pool: Pool::Responses, size_bytes, waiting_bytes: 1 };
    memory.reserve(demand, || client)
}

/// Reserves until the queue is full for this client. Returns its grants.
fn flood(memory: &mut ClientMemory<u64>, client: u64, size_bytes: usize) -> Vec<Grant> {
    let mut grants = Vec::new();
    loop {
        match reserve(memory, client, size_bytes) {
            Reserved::Granted(grant) => grants.push(grant),
            Reserved::Queued(_) => {}
            Reserved::Rejected => return grants,
        }
    }
}

#[test]
fn each_client_leaves_half_of_the_pool_and_of_the_queue() {
    let mut memory = new_memory();
    assert_eq!(flood(&mut memory, 1, 5).len(), 10);
    assert_eq!(memory.waiting_count(), 10);
    assert_eq!(flood(&mut memory, 2, 5).len(), 5);
    assert!(matches!(reserve(&mut memory, 3, 25), Reserved::Granted(_)));
    assert!(matches!(reserve(&mut memory, 4, 1), Reserved::Queued(_)));
}

#[test]
fn oversized_demands_of_two_clients_take_turns_and_delay_no_small_one() {
    let mut memory = new_memory();
    let mut grants = flood(&mut memory, 1, 1 << 30);
    assert!(flood(&mut memory, 2, 1 << 30).is_empty());
    assert_eq!(flood(&mut memory, 2, 10).len(), 5);
    for expected in [1, 2, 1, 2] {
        assert!(memory.grant_next().is_none());
        memory.release(grants.remove(0));
        let (client, grant) = memory.grant_next().unwrap();
        assert_eq!(client, expected);
        grants.push(grant);
    }
}

#[test]
fn overestimated_demands_do_not_overdraw_the_pool() {
    let mut memory = new_memory();
    let mut grants = Vec::new();
    for client in 0..10 {
        if let Reserved::Granted(estimate) = reserve(&mut memory, client, 55) {
            let actual = Demand { client, pool: Pool::Responses, size_bytes: 45, waiting_bytes: 0 };
            grants.push(memory.correct(Some(estimate), actual));
        }
    }
    assert_eq!(grants.len(), 3, "two in the pool, and one beside it");
}

#[test]
fn client_is_stalled_only_without_progress_while_the_server_waits_for_it() {
    let mut memory = new_memory();
    let _stalled = flood(&mut memory, 1, 50);
    let _slow = reserve(&mut memory, 2, 25);
    let _waiting_for_the_server = reserve(&mut memory, 3, 25);
    let mut slow_bytes = 0;
    let mut tick = |memory: &mut ClientMemory<u64>| {
        slow_bytes += PROGRESS_BYTES / 8;
        let sent = BTreeMap::from([(1, 7), (2, slow_bytes)]);
        memory.tick(|it| Traffic { sent_bytes: sent.get(&it).copied(), received_bytes: None })
    };
    for _ in 0..STALL_TICK_COUNT {
        assert_eq!(tick(&mut memory), []);
    }
    let stalled = StalledClient { client: 1, held_bytes: 50, is_evicted: false };
    assert_eq!(tick(&mut memory), [stalled]);
}

/// Submits `demands`, which are pairs of a client id and a size. Returns the clients that are
/// evicted after `tick_count` ticks. Clients with an id below 10 are stalled.
fn evicted_after(tick_count: u32, demands: &[(u64, usize)]) -> Vec<u64> {
    let mut memory = new_memory();
    let _reserved = Vec::from_iter(demands.iter().map(|it| reserve(&mut memory, it.0, it.1)));
    let traffic_of = |it| Traffic { sent_bytes: (it < 10).then_some(0), received_bytes: None };
    for _ in 0..tick_count {
        memory.tick(traffic_of);
    }
    let stalled = memory.tick(traffic_of).into_iter();
    stalled.filter(|it| it.is_evicted).map(|it| it.client).collect()
}

#[test]
fn stalled_clients_are_evicted_largest_first_and_only_until_the_waiting_callers_fit() {
    for (demands, expected) in [
        // No caller waits.
        (&[(1, 50), (2, 50)][..], &[][..]),
        // Active clients cause the queue.
        (&[(1, 1), (10, 45), (11, 45), (12, 45)], &[]),
        (&[(1, 50), (10, 50), (11, 50)], &[]),
        (&[(1, 1), (10, 500), (11, 500)], &[]),
        // The demand does not fit beside the stalled clients.
        (&[(1, 1), (2, 40), (3, 30), (10, 40)], &[2]),
        (&[(1, 30), (2, 29), (3, 28), (4, 1), (10, 50)], &[1, 2]),
        (&[(1, 1), (2, 500), (10, 500)], &[2]),
        // Less than a quarter is left.
        (&[(1, 50), (2, 40), (10, 10), (11, 10)], &[1]),
        // Only a stalled client waits.
        (&[(1, 50), (2, 40), (2, 40)], &[]),
    ] {
        assert_eq!(evicted_after(STALL_TICK_COUNT, demands), expected, "{demands:?}");
    }
}

#[test]
fn stalled_client_whose_own_call_waits_for_active_clients_is_not_evicted() {
    assert_eq!(evicted_after(SELF_STALL_TICK_COUNT, &[(1, 10), (10, 45), (11, 45), (1, 10)]), []);
}

#[test]
fn client_that_waits_for_its_own_unread_response_is_evicted_later() {
    let mut memory = new_memory();
    let _unread = flood(&mut memory, 1, 50);
    let traffic = Traffic { sent_bytes: Some(0), received_bytes: None };
    let evicted_at = (0..100).find(|_| memory.tick(|_| traffic).iter().any(|it| it.is_evicted));
    assert_eq!(evicted_at, Some(SELF_STALL_TICK_COUNT));
}

#[test]
fn random_demands_stay_within_the_pool_and_are_all_served() {
    for seed in 0..200 {
        let mut prng = Prng::new(seed);
        let mut memory = new_memory();
        let mut grants = Vec::new();
        let mut places = Vec::new();
        for step in 0..200 {
            if step < 100 && prng.chance(2, 3) {
                match reserve(&mut memory, prng.below(5), prng.one_of(&[1, 10, 30, 50, 500])) {
                    Reserved::Granted(grant) => grants.push(grant),
                    Reserved::Queued(place) => places.push(place),
                    Reserved::Rejected => {}
                }
            } else if let Some(grant) = grants.pop() {
                memory.release(grant);
            }
            if !places.is_empty() && prng.chance(1, 10) {
                memory.cancel(places.pop().unwrap());
            }
            while let Some((_, grant)) = memory.grant_next() {
                grants.insert(0, grant);
            }
            let total_bytes: usize = grants.iter().map(|it| it.size_bytes).sum();
            assert!(matches!(total_bytes, 0..=100 | 500..=600), "seed {seed}");
        }
        assert_eq!(memory.used_bytes(Pool::Responses), 0, "seed {seed}");
    }
}

#[test]
fn one_connection_queues_a_burst_of_requests_and_leaves_room_for_another() {
    // The sizes under a limit of 512 MiB, in which etcd serves these 64 MB.
    let mut memory = ClientMemory::new(32 << 20, 64 << 20);
    let mut is_accepted = |client| {
        let demand =
            Demand { client, pool: Pool::Requests, size_bytes: 100_000, waiting_bytes: 104_096 };
        !matches!(memory.reserve(demand, || ()), Reserved::Rejected)
    };
    assert!((0..640).all(|_| is_accepted(1)));
    assert!((0..640).any(|_| !is_accepted(1)));
    assert!((0..128).all(|_| is_accepted(2)));
}

#[test]
fn request_queue_shrinks_while_connections_take_much_of_the_limit() {
    let queued_mib = |connection_count, limit_bytes| {
        let mut memory = ClientMemory::new(12 << 20, 16 << 20);
        memory.set_connection_count(usize::MAX, limit_bytes);
        memory.set_connection_count(connection_count, limit_bytes);
        for client in 0..100 {
            let demand = Demand {
                client,
                pool: Pool::Requests,
                size_bytes: 1 << 20,
                waiting_bytes: 1 << 20,
            };
            memory.reserve(demand, || ());
        }
        memory.waiting_count()
    };
    assert_eq!(queued_mib(500, 128 << 20), 24);
    assert_eq!(queued_mib(1_000, 128 << 20), 6);
    assert_eq!(queued_mib(1_000, 1 << 30), 24);
}
