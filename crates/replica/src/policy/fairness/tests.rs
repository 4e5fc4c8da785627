//! Runs the scheduler in front of a model of a server: a FIFO queue and a fixed network delay.

use std::collections::VecDeque;

use super::{job::REQUEST_COST, queue::FLOW_COUNT_MAX, *};

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn job(cost: u64) -> Job {
    Job { class: Class::Write, cost, size_bytes: 1000 }
}

/// A client that keeps a number of requests outstanding.
#[derive(Clone)]
struct Sender {
    flow: FlowId,
    in_flight: usize,
    /// The estimated and the actual cost of each request.
    costs: (u64, u64),
    /// The latencies of the requests that have finished since the warm-up.
    latencies: Vec<Duration>,
}

fn sender(connection: u64, key: &str, in_flight: usize, cost: u64) -> Sender {
    let flow = FlowId::new(b"", connection, key.as_bytes());
    Sender { flow, in_flight, costs: (cost, cost), latencies: Vec::new() }
}

impl Sender {
    fn p99(&self) -> Duration {
        let mut sorted = self.latencies.clone();
        sorted.sort();
        sorted[sorted.len() * 99 / 100]
    }

    /// The percentage of the server's capacity that this sender got.
    fn share(&self) -> u64 {
        let busy = service_time(self.costs.1).as_micros() * self.latencies.len() as u128;
        u64::try_from(100 * busy / MEASURED.as_micros()).unwrap()
    }
}

const WARM_UP: Duration = Duration::from_secs(2);
const MEASURED: Duration = Duration::from_secs(6);

/// The server handles 10,000 requests of the lowest cost in a second.
fn service_time(cost: u64) -> Duration {
    Duration::from_micros(100 * cost / REQUEST_COST)
}

/// The index of a sender, and the time at which it sent the request.
type Request = (usize, Instant);

struct Model {
    scheduler: Scheduler<Request>,
    senders: Vec<Sender>,
    round_trip: Duration,
    now: Instant,
    busy_until: Instant,
    in_flight: VecDeque<(Instant, Request, Permit)>,
}

impl Model {
    fn send(&mut self, index: usize) {
        let request = (index, self.now);
        let Sender { flow, costs, .. } = &self.senders[index];
        match self.scheduler.submit(self.now, *flow, job(costs.0), || request) {
            Submitted::Started(permit) => self.start(request, permit),
            Submitted::Queued(_) => {}
            Submitted::Rejected => panic!("the queue is full"),
        }
    }

    fn start(&mut self, request: Request, permit: Permit) {
        let cost = self.senders[request.0].costs.1;
        self.busy_until = self.busy_until.max(self.now) + service_time(cost);
        self.in_flight.push_back((self.busy_until + self.round_trip, request, permit));
    }
}

/// Runs the senders, while a peer may report a client with the load `reported`.
fn run(senders: &[Sender], round_trip: Duration, reported: Option<u64>) -> (Vec<Sender>, Model) {
    let mut model = Model {
        scheduler: Scheduler::new(SchedulerOptions::default()),
        senders: senders.to_vec(),
        round_trip,
        now: Instant::ZERO,
        busy_until: Instant::ZERO,
        in_flight: VecDeque::new(),
    };
    for (index, sender) in senders.iter().enumerate() {
        (0..sender.in_flight).for_each(|_| model.send(index));
    }
    let mut tick_due = Instant::ZERO;
    while model.now < Instant::ZERO + WARM_UP + MEASURED {
        let (now, (index, sent), permit) = model.in_flight.pop_front().expect("never idle");
        model.now = now;
        model.scheduler.finish(now, permit, Some(senders[index].costs.1));
        if now >= tick_due {
            tick_due = now + TICK_INTERVAL;
            reported.inspect(|load| model.scheduler.on_report(now, MemberId(2), *load));
            model.scheduler.tick(now);
        }
        while let Some((request, permit)) = model.scheduler.start_next(now) {
            model.start(request, permit);
        }
        if now >= Instant::ZERO + WARM_UP {
            model.senders[index].latencies.push(now.since(sent));
        }
        model.send(index);
    }
    (model.senders.clone(), model)
}

#[test]
fn light_client_or_prefix_keeps_a_low_latency_beside_a_greedy_one() {
    let greedy = sender(1, "/registry/events/a", 2000, 2 * REQUEST_COST);
    for light in [sender(2, "/registry/events/b", 1, 4200), sender(1, "/registry/pods/a", 1, 4200)]
    {
        let (senders, _) = run(&[greedy.clone(), light], ms(1), None);
        assert!(senders[1].p99() < ms(12), "{:?}", senders[1].p99());
        assert!(senders[0].share() >= 90, "{}", senders[0].share());
    }
}

#[test]
fn greedy_client_alone_gets_a_large_window_until_a_peer_reports_a_light_client() {
    let connections: Vec<_> = (0..16).map(|id| sender(id, "k", 125, 2 * REQUEST_COST)).collect();
    for (reported, is_low_latency) in [(None, false), (Some(1 << 20), false), (Some(4200), true)] {
        let (_, mut model) = run(&connections, ms(1), reported);
        let delay = model.busy_until.since(model.now);
        assert_eq!((delay < ms(12), delay < ms(40)), (is_low_latency, is_low_latency), "{delay:?}");
        model.scheduler.tick(model.now + REPORT_TIME_MAX);
        assert!(!model.scheduler.is_low_latency(), "the report has expired");
    }
}

#[test]
fn only_overdue_writes_get_the_large_window_beside_a_light_client() {
    let options = SchedulerOptions::default();
    let mut scheduler = Scheduler::new(options);
    scheduler.on_report(Instant::ZERO, MemberId(2), REQUEST_COST);
    for class in Class::ALL.repeat(100) {
        let job = Job { class, ..job(128 << 10) };
        scheduler.submit(Instant::ZERO, FlowId::new(b"", 1, b"k"), job, || ());
    }
    let mut start_all = |waited: Duration| {
        std::iter::from_fn(|| scheduler.start_next(Instant::ZERO + waited)).count()
    };
    assert_eq!(start_all(options.overdue_after / 2), 0);
    assert_eq!(start_all(options.overdue_after), 15, "2 MiB, with the one in flight");
}

#[test]
fn window_grows_to_fill_a_slow_network() {
    let senders = [sender(1, "k", 4000, REQUEST_COST), sender(2, "k", 1, REQUEST_COST)];
    let (senders, _) = run(&senders, ms(50), None);
    assert!(senders[0].share() >= 90, "{}", senders[0].share());
    // Without the scheduler, the light sender would wait 400 ms. The bound allows one extra round
    // trip for the burst of requests that follows a latency probe.
    assert!(senders[1].p99() < ms(160), "{:?}", senders[1].p99());
}

#[test]
fn greedy_clients_get_equal_cost_and_split_it_between_their_prefixes() {
    // The last sender's requests cost eight times their estimate, like large ranges.
    let ranges = Sender { costs: (REQUEST_COST, 8 * REQUEST_COST), ..sender(3, "k", 3000, 0) };
    let senders = [
        sender(1, "a/", 1500, REQUEST_COST),
        sender(1, "b/", 500, 3 * REQUEST_COST),
        sender(2, "k", 200, 16 * REQUEST_COST),
        ranges,
    ];
    let shares: Vec<_> = run(&senders, ms(1), Some(4200)).0.iter().map(Sender::share).collect();
    for (share, expected) in shares.iter().zip([16, 16, 33, 33]) {
        assert!(share.abs_diff(expected) <= 2, "{shares:?}");
    }
}

#[test]
fn user_gets_one_share_however_many_connections_it_has() {
    let of_user = |user: &str, connection, in_flight| Sender {
        flow: FlowId::new(user.as_bytes(), connection, b"k"),
        ..sender(0, "", in_flight, REQUEST_COST)
    };
    let mut senders = vec![of_user("one", 0, 1000)];
    senders.extend((1..=10).map(|connection| of_user("many", connection, 100)));
    assert!(run(&senders, ms(1), Some(4200)).0[0].share().abs_diff(50) <= 2);
}

/// A scheduler whose window is filled by the returned request.
fn busy_scheduler(queued_size_bytes_max: usize) -> (Scheduler<u64>, Permit) {
    let window = WindowOptions { cost_min: 1, cost_max: 1, delay: ms(1) };
    let mut scheduler = Scheduler::new(SchedulerOptions {
        low_latency: window,
        high_throughput: window,
        reserve_cost: 0,
        queued_size_bytes_max,
        ..SchedulerOptions::default()
    });
    let Submitted::Started(permit) = submit(&mut scheduler, 0, "k", 0) else { panic!() };
    (scheduler, permit)
}

fn submit(scheduler: &mut Scheduler<u64>, connection: u64, key: &str, name: u64) -> Submitted {
    let flow = FlowId::new(b"", connection, key.as_bytes());
    scheduler.submit(Instant::ZERO, flow, job(REQUEST_COST), || name)
}

#[test]
fn full_queue_rejects_the_heavy_client_first() {
    let (mut scheduler, _permit) = busy_scheduler(8000);
    let places: Vec<_> = (0..9).map(|name| submit(&mut scheduler, 0, "k", name)).collect();
    assert!(matches!(places[8], Submitted::Rejected));
    let Submitted::Queued(light) = submit(&mut scheduler, 1, "k", 9) else { panic!() };
    let Submitted::Queued(heavy) = places[7] else { panic!() };
    assert_eq!([light, heavy, heavy].map(|it| scheduler.cancel(it)), [Some(9), Some(7), None]);
    assert!(matches!(submit(&mut scheduler, 0, "k", 10), Submitted::Queued(_)));
}

#[test]
fn full_queue_accepts_a_second_heavy_client_below_its_share() {
    let (mut scheduler, _permit) = busy_scheduler(40_000);
    let mut queued_count = |connection| {
        let submitted = (0..50).map(|name| submit(&mut scheduler, connection, "k", name));
        submitted.filter(|it| matches!(it, Submitted::Queued(_))).count()
    };
    assert_eq!([queued_count(0), queued_count(1)], [40, 10]);
    // The second client has 11 requests and the first has 42, so the second no longer counts as
    // light.
    let place = |number| Place { flow: FlowId::new(b"", 0, b"k"), class: Class::Write, number };
    assert!(scheduler.cancel(place(1)).is_some());
    assert!(matches!(submit(&mut scheduler, 0, "k", 0), Submitted::Rejected));
    assert!(matches!(submit(&mut scheduler, 1, "k", 0), Submitted::Queued(_)));
}

#[test]
fn new_connections_do_not_starve_an_old_one() {
    let (mut scheduler, mut permit) = busy_scheduler(usize::MAX);
    (0..20).for_each(|_| _ = submit(&mut scheduler, u64::from(u32::MAX), "k", 0));
    let mut old_count = 0;
    for connection in 1..=100 {
        submit(&mut scheduler, connection, "k", connection);
        scheduler.finish(Instant::ZERO, permit, Some(0));
        let (name, next) = scheduler.start_next(Instant::ZERO).unwrap();
        permit = next;
        old_count += u32::from(name == 0);
    }
    assert!(old_count >= 10, "{old_count}");
}

#[test]
fn flows_are_bounded_and_idle_clients_are_forgotten() {
    let (mut scheduler, permit) = busy_scheduler(usize::MAX);
    (0..2000).for_each(|name| _ = submit(&mut scheduler, 0, &format!("p{name}/"), name));
    assert_eq!(scheduler.backlogs().count(), FLOW_COUNT_MAX);
    let mut next = Some(permit);
    while let Some(permit) = next {
        scheduler.finish(Instant::ZERO, permit, None);
        next = scheduler.start_next(Instant::ZERO).map(|(_, permit)| permit);
    }
    assert!(scheduler.tick(Instant::ZERO + LOAD_PERIOD).is_some());
    assert_eq!(scheduler.tick(Instant::ZERO + LOAD_PERIOD * 2), None);
    assert!(scheduler.is_idle());
}

#[test]
fn prefix_has_at_most_two_folders() {
    for (key, prefix) in [
        ("/registry/pods/default/a", "/registry/pods/"),
        ("tenant/a", "tenant/"),
        ("/name", ""),
        ("key007", ""),
        ("", ""),
    ] {
        assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes());
    }
}
