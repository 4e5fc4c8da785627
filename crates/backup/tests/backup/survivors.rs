//! Compares generated survivors: logs that leaders have replicated, replaced and cut short, in
//! journals with damaged batches.
//!
//! The model keeps every leader's whole log, and evaluates the requests on a map.

#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvraft_backup::survivors::{Change, CompareError, Difference, Survivor};
use kvraft_base::{
    ClusterId, Disk as _, Entry, EntryKind, HardState, Index, LeaseId, MemberId, Members, Position,
    Prng, Term, Write, WriteId,
};
use kvraft_kv::{
    Command, Compare, CompareTarget, Origin, PutRequest, Request, RequestOp, TxnRequest,
};
use kvraft_simdisk::SimDisk;
use kvraft_store::{Identity, Options};

/// A request, whose value names its entry.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Put,
    /// A put with an unknown lease.
    Rejected,
    /// A transaction that writes its key only if that is missing.
    Create,
}

#[derive(Clone, Debug, PartialEq)]
struct Logged {
    position: Position,
    kind: Kind,
    key: Bytes,
}

impl Logged {
    fn value(&self) -> Bytes {
        format!("<value {}>", self.position).into()
    }

    fn put(&self) -> PutRequest {
        let lease = LeaseId(i64::from(self.kind == Kind::Rejected));
        PutRequest { key: self.key.clone(), value: self.value(), lease, ..PutRequest::default() }
    }

    fn entry(&self) -> Entry {
        let request = match self.kind {
            Kind::Put | Kind::Rejected => Request::Put(self.put()),
            Kind::Create => Request::Txn(TxnRequest {
                compare: vec![is_missing(&self.key)],
                success: vec![RequestOp::Put(self.put())],
                failure: Vec::new(),
            }),
        };
        let payload = Command::new(Origin::default(), 1, request).encode();
        Entry::new(self.position.term, self.position.index, EntryKind::Command, payload)
    }
}

fn is_missing(key: &Bytes) -> Compare {
    Compare { key: key.clone(), target: CompareTarget::Version(0), ..Compare::default() }
}

struct Server {
    disk: SimDisk,
    log: Vec<Logged>,
    /// Every entry that the journal has ever stored, unless it is damaged.
    intact: Vec<Logged>,
}

impl Server {
    fn new(cluster: u64, member: u64) -> Self {
        let disk = SimDisk::default();
        let members = Members::new((1..=5).map(MemberId)).unwrap();
        let cluster = ClusterId(cluster);
        let identity = Identity { cluster, member: MemberId(member), members, directory: member };
        kvraft_store::format(&disk, &identity).unwrap();
        Self { disk, log: Vec::new(), intact: Vec::new() }
    }

    fn last(&self) -> Position {
        self.log.last().map_or(Position::ZERO, |logged| logged.position)
    }

    /// Receives a prefix of the leader's log, in one batch per entry.
    fn replicate(&mut self, term: Term, prefix: &[Logged]) {
        let mut opened = kvraft_store::open(&self.disk, &Options::default(), None).unwrap();
        let common = self.log.iter().zip(prefix).take_while(|(own, new)| own == new).count();
        for (at, logged) in prefix.iter().enumerate().skip(common) {
            let truncate_from = (self.log.len() > at).then_some(logged.position.index);
            let hard_state = HardState { term, vote: None, commit: Index::ZERO };
            let id = WriteId(at as u64 + 1);
            let write = Write { id, hard_state, truncate_from, entries: vec![logged.entry()] };
            opened.journal.append(&write).unwrap();
            opened.journal.sync().unwrap();
            self.log.truncate(at);
            self.log.push(logged.clone());
            self.intact.push(logged.clone());
        }
    }

    fn files(&self) -> Vec<(String, Vec<u8>)> {
        let segments = self.disk.list("journal").unwrap();
        let paths = segments.iter().map(|name| format!("journal/{name}"));
        let read = |path: String| {
            let file = self.disk.open(&path).unwrap();
            // The rest of a segment is preallocated.
            let size = usize::try_from(file.size().unwrap().min(128 << 10)).unwrap();
            (path, file.read_vec(0, size).unwrap())
        };
        paths.chain(["table".to_owned(), "identity".to_owned()]).map(read).collect()
    }

    fn damage(&mut self, logged: &Logged) {
        let value = logged.value();
        for (path, bytes) in self.files() {
            for at in
                (0..bytes.len()).filter(|at| bytes[*at] == b'<' && bytes[*at..].starts_with(&value))
            {
                self.disk.open(&path).unwrap().write_at(at as u64, b"!").unwrap();
            }
        }
        self.intact.retain(|other| other != logged);
    }
}

/// Runs elections and replication by Raft's rules. Returns the servers, and each leader's last log.
fn run_cluster(prng: &mut Prng) -> (Vec<Server>, BTreeMap<Term, Vec<Logged>>) {
    let mut servers: Vec<_> = (1..=5).map(|member| Server::new(7, member)).collect();
    let mut leaders = BTreeMap::new();
    for term in (1..=prng.between(2, 5)).map(Term) {
        let can_win = |at: &usize| {
            servers.iter().filter(|voter| voter.last() <= servers[*at].last()).count() >= 3
        };
        let leader = *prng.pick(&Vec::from_iter((0..5).filter(can_win))).unwrap();
        let mut log = servers[leader].log.clone();
        for _ in 0..prng.between(1, 5) {
            let position = Position::new(term, Index(log.len() as u64 + 1));
            let kind = prng.one_of(&[Kind::Put, Kind::Put, Kind::Rejected, Kind::Create]);
            log.push(Logged { position, kind, key: format!("k{}", prng.below(4)).into() });
        }
        for (at, server) in servers.iter_mut().enumerate() {
            let partial = usize::try_from(prng.between(0, log.len() as u64)).unwrap();
            let count =
                if at == leader { log.len() } else { prng.one_of(&[0, 0, 0, partial, log.len()]) };
            server.replicate(term, &log[..count]);
        }
        leaders.insert(term, log);
    }
    (servers, leaders)
}

/// The successful writes of `log` after its first `skipped` entries.
fn writes(log: &[Logged], skipped: usize) -> Vec<Difference> {
    let mut keys = BTreeSet::new();
    let mut writes = Vec::new();
    for (at, logged) in log.iter().enumerate() {
        let is_written = match logged.kind {
            Kind::Put => true,
            Kind::Rejected => false,
            Kind::Create => !keys.contains(&logged.key),
        };
        keys.extend(is_written.then_some(&logged.key));
        if is_written && at >= skipped {
            writes.push(Difference::Write(logged.position.index, vec![Change::Put(logged.put())]));
        }
    }
    writes
}

#[test]
fn chosen_log_and_listed_writes_add_up_to_the_newest_log() {
    let mut coverage = BTreeMap::<_, u32>::new();
    for seed in 0..300 {
        println!("seed {seed}");
        let mut prng = Prng::new(seed);
        let (mut servers, leaders) = run_cluster(&mut prng);
        servers.truncate(prng.one_of(&[2, 3, 4]));
        for server in &mut servers {
            // Damage to the last batch looks like a torn write, so the model could not predict it.
            let candidates = &server.log[..server.log.len().saturating_sub(1)];
            // Without its newest term, a log can lose against one with replaced entries.
            let newest = candidates.iter().find(|it| it.position.term == server.last().term);
            let random = prng.pick(candidates);
            if let Some(logged) = prng.one_of(&[newest, newest, random]).cloned()
                && prng.chance(3, 4)
            {
                server.damage(&logged);
            }
        }
        let before: Vec<_> = servers.iter().map(Server::files).collect();
        for situation in check(&servers, &leaders) {
            *coverage.entry(situation).or_default() += 1;
        }
        assert!(servers.iter().map(Server::files).eq(before), "a directory has changed");
    }
    println!("{coverage:?}");
    for situation in ["complete", "missing", "lost"] {
        assert!(coverage.get(situation).is_some_and(|count| *count >= 20), "{situation}");
    }
}

fn check(servers: &[Server], leaders: &BTreeMap<Term, Vec<Logged>>) -> Vec<&'static str> {
    let log_up_to = |end: Position| match leaders.get(&end.term) {
        Some(log) => &log[..usize::try_from(end.index.0).unwrap()],
        None => &[],
    };
    let survivors: Vec<_> = servers.iter().map(|it| Survivor::read(&it.disk).unwrap()).collect();
    let chosen = &survivors[Survivor::choose(&survivors).unwrap()];
    let last = chosen.survey.as_ref().unwrap().last;
    for server in servers {
        let usable = server.log.iter().take_while(|logged| server.intact.contains(logged));
        let is_whole = usable.count() == server.log.len();
        assert!(!is_whole || server.last() <= last, "a more complete log was passed over");
    }
    let own = log_up_to(last);
    let newest = log_up_to(servers.iter().map(Server::last).max().unwrap().max(last));
    let common = own.iter().zip(newest).take_while(|(own, new)| own == new).count();
    let has_copy = |logged: &Logged| servers.iter().any(|it| it.intact.contains(logged));
    let differences = chosen.differences(&survivors).unwrap();

    let Some(first_lost) = newest.iter().skip(common).position(|logged| !has_copy(logged)) else {
        assert_eq!(differences.missing, writes(newest, common));
        assert_eq!(differences.replaced, writes(own, common));
        let missing = if differences.missing.is_empty() { "complete" } else { "missing" };
        let replaced = (!differences.replaced.is_empty()).then_some("replaced");
        return replaced.into_iter().chain([missing]).collect();
    };
    // The terms around a lost entry can be ambiguous. Still, no write may go unmentioned.
    let first_lost = common + first_lost;
    let is_lost = |difference: &Difference| matches!(difference, Difference::Lost(_));
    assert!(differences.missing.iter().any(is_lost), "{differences:?}");
    for logged in newest[first_lost..].iter().filter(|logged| has_copy(logged)) {
        assert!(differences.missing.contains(&Difference::Uncertain(logged.entry())), "{logged:?}");
    }
    vec!["lost"]
}

/// Generated runs rarely reach this case.
#[test]
fn writes_that_a_later_leader_has_replaced_are_listed() {
    let log = |terms: [u64; 3]| {
        let logged = |(term, index)| {
            let position = Position::new(Term(term), Index(index));
            Logged { position, kind: Kind::Put, key: "k".into() }
        };
        Vec::from_iter(terms.into_iter().zip(1..).map(logged))
    };
    let leaders = BTreeMap::from([(Term(1), log([1, 1, 1])), (Term(2), log([1, 2, 2]))]);
    let mut servers = [Server::new(7, 1), Server::new(7, 2)];
    for (server, (term, log)) in servers.iter_mut().zip(&leaders) {
        server.replicate(*term, log);
    }
    servers[1].damage(&leaders[&Term(2)][0]);
    assert_eq!(check(&servers, &leaders), ["replaced", "missing"]);
}

#[test]
fn directories_of_different_clusters_are_not_compared() {
    let survivors = [7, 8].map(|cluster| Survivor::read(&Server::new(cluster, 1).disk).unwrap());
    let error = survivors[0].differences(&survivors).unwrap_err();
    assert!(matches!(error, CompareError::DifferentClusters), "{error}");
}
