//! Seeded sequences in which nodes and the tracing server are killed and restarted.
//!
//! The nodes' buffers and the tracing server's state are real. Function calls replace the sockets.

use kvraft_base::Prng;
use kvraft_net::recorder::Outbox;
use kvraft_trace::{
    action::Action,
    record::{Log, Record},
    rules::{self, Verdict},
    shiviz::{HEADER, LiveLog, windows},
    token::Token,
    verify::verify,
};

use super::nodes::Nodes;

/// The last two processes share a name.
const NAMES: [&str; 5] = ["coord", "server1", "server2", "client1", "client1"];

struct Process {
    name: &'static str,
    outbox: Outbox,
    /// The connection to the current tracing server.
    session: Option<u64>,
    is_replaced: bool,
}

impl Process {
    fn start(name: &'static str) -> Self {
        let outbox = Outbox::new(name);
        outbox.record(1, &Action::KvslibStart { client_id: name.to_owned() });
        Self { name, outbox, session: None, is_replaced: false }
    }

    /// Connects, or sends the oldest `count` records.
    fn contact(&mut self, server: &mut TracingServer, count: usize) {
        let mut buffer = self.outbox.buffer();
        let Some(session) = self.session else {
            let (session, clock) = server.nodes.register(self.name).unwrap();
            self.session = Some(session);
            return buffer.start(&clock);
        };
        let records: Vec<Record> = buffer.waiting().take(count).cloned().collect();
        let Some(last) = records.last().map(Record::own) else { return };
        if let Ok((batch, _)) = server.nodes.append(self.name, session, records) {
            server.write(batch);
            buffer.acknowledge(last);
        } else {
            self.is_replaced = true;
            buffer.on_replaced();
        }
    }
}

struct TracingServer {
    nodes: Nodes,
    live: LiveLog,
    records: Vec<Record>,
}

impl TracingServer {
    fn start(omits_tokens: bool) -> Self {
        Self { nodes: Nodes::default(), live: LiveLog::new(omits_tokens), records: Vec::new() }
    }

    fn write(&mut self, batch: Vec<Record>) {
        batch.iter().for_each(|record| self.live.push(record.clone()));
        self.records.extend(batch);
    }

    /// Ends the server, and checks both of its files.
    fn end(mut self, is_killed: bool, seed: u64) {
        if !is_killed {
            let lost = self.nodes.final_placeholders();
            self.write(lost);
            self.live.finish();
        }
        let assert_valid = |text: &str| {
            let log = Log::read(text.as_bytes()).unwrap();
            assert_eq!(verify(&log), [], "seed {seed}:\n{text}");
            log
        };
        let written = assert_valid(&format!("{HEADER}\n\n{}", self.live.take_text()));
        let log = Log::from_records(self.records);
        let count = |log: &Log| log.records.iter().filter(|it| *it.tag == *"NoOpRequest").count();
        assert!(is_killed || count(&written) == count(&log), "seed {seed}");
        let judged = rules::judge(&log).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        for (_, verdict) in judged {
            assert!(!matches!(verdict, Verdict::Broken(_)), "seed {seed}: {verdict:?}");
        }
        windows(&log, 1000).unwrap().for_each(|window| drop(assert_valid(&window)));
    }
}

fn run(seed: u64) {
    let mut prng = Prng::new(seed);
    let omits_tokens = prng.chance(1, 2);
    let mut server = Some(TracingServer::start(omits_tokens));
    let mut processes = NAMES.map(Process::start);
    let mut in_flight = Vec::<Token>::new();
    for _ in 0..300 {
        let process = &mut processes[prng.one_of(&[0, 1, 2, 3, 4])];
        match (prng.below(100), &mut server) {
            (0..2, Some(_)) => {
                server.take().unwrap().end(prng.chance(1, 2), seed);
                for process in &mut processes {
                    process.session = None;
                    process.outbox.buffer().on_unreachable();
                }
            }
            (0..10, None) => {
                server = Some(TracingServer::start(omits_tokens));
                // A start takes longer than a message.
                in_flight.clear();
            }
            (10..14, server) => {
                if let Some(server) = server
                    && process.session.is_some()
                {
                    server.nodes.disconnect(process.name);
                }
                *process = Process::start(process.name);
            }
            (14..20, Some(server)) => server.live.tick(),
            (20..50, Some(server)) if !process.is_replaced => {
                process.contact(server, prng.one_of(&[1, 3, 100]));
            }
            (20..50, None) => process.outbox.buffer().on_unreachable(),
            (50..70, _) => in_flight.extend(process.outbox.buffer().token(1)),
            (70..92, _) if !in_flight.is_empty() => {
                let oldest = prng.one_of(&[0, 0, 1, 2]).min(in_flight.len() - 1);
                process.outbox.buffer().receive(&in_flight.remove(oldest));
            }
            _ => process.outbox.record(1, &Action::NoOpRequest {}),
        }
    }
    if let Some(server) = server {
        server.end(false, seed);
    }
}

#[test]
fn files_stay_valid_across_kills_and_restarts() {
    (0..100).for_each(run);
}
