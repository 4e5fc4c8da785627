//! A text format for test scenarios, with one request per line.
//!
//! ```text
//! put KEY VALUE [prev] [ignore_value] [ignore_lease] [lease=N]
//! get KEY [END] [limit=N] [rev=N] [sort=TARGET] [asc|desc] [keys] [count]
//!               [min_mod=N] [max_mod=N] [min_create=N] [max_create=N]
//! del KEY [END] [prev]
//! txn if FIELD:KEY[..END](=|!=|<|>)VALUE … then (OP) … else (OP) …     can be nested
//! compact N | hashkv [N] | open TTL_MS | close CLIENT | raise VERSION
//! grant LEASE TTL | revoke LEASE | expire LEASE … | leases
//! time MS | term N | checkpoint | crash | stats
//! @CLIENT/OP/ACKED REQUEST
//! ```
//! `''` is the empty string, `\0` the zero byte. `read` before a txn runs it as a query.

use std::fmt::Write as _;

use bytes::Bytes;
use expect_test::Expect;
use kvraft_base::{ClientId, LeaseId, Revision, Term};

use super::harness::{Machine, compact, session};
use crate::{
    Answer, Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest,
    PutResponse, Query, RangeRequest, RangeResponse, Request, RequestError, RequestOp, Response,
    ResponseOp, SortOrder, Stats, TxnRequest, TxnResponse,
};

/// Runs a script on a fresh store. Each request is followed by its expected response, indented.
/// `UPDATE_EXPECT=1` rewrites the responses.
pub(super) fn check(script: Expect) {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let lines = || script.data().lines().filter(|line| !line.trim().is_empty());
    let least = lines().map(indent).min();
    let mut machine = Machine::default();
    let mut output = String::new();
    for line in lines().filter(|line| Some(indent(line)) == least).map(str::trim) {
        writeln!(output, "{line}").unwrap();
        if let Some(response) = run(&mut machine, line) {
            writeln!(output, "    {response}").unwrap();
        }
    }
    script.assert_eq(&output);
}

/// Parses a request, such as `put a 1 lease=7`.
pub(super) fn parse_request(line: &str) -> Request {
    Words::new(line).request()
}

/// Parses a query, such as `get a z limit=1`.
pub(super) fn parse_query(line: &str) -> Query {
    Words::new(line).query()
}

/// Executes one line, and returns its response if it has one.
fn run(machine: &mut Machine, line: &str) -> Option<String> {
    let mut words = Words::new(line);
    match words.next() {
        "time" => machine.time_ms = words.number(),
        "term" => machine.term = Term(words.number()),
        "checkpoint" => while machine.write_checkpoint(1) {},
        "crash" => machine.crash(),
        "stats" => return Some(show_stats(machine.kv.stats())),
        "get" | "read" | "leases" | "hashkv" => {
            return Some(query(machine, &parse_query(line)));
        }
        word => {
            let applied = match word.strip_prefix('@') {
                Some(ids) => {
                    let ids: Vec<u64> = ids.split('/').map(|id| id.parse().unwrap()).collect();
                    machine.request_as(session(ids[0], ids[1], ids[2]), words.request())
                }
                None => machine.run(line),
            };
            let duplicate = if applied.duplicate { " (duplicate)" } else { "" };
            return Some(show(applied.result.map(|response| show_response(&response))) + duplicate);
        }
    }
    None
}

fn query(machine: &Machine, query: &Query) -> String {
    show(machine.query(query).map(|answer| match answer {
        Answer::Range(range) => show_range(&range),
        Answer::Txn(txn) => show_txn(&txn),
        Answer::HashKv(hash) => format!(
            "rev={} hash={} compacted={} upto={}",
            hash.revision, hash.hash, hash.compact_revision, hash.hash_revision
        ),
        Answer::Hash { hash, .. } => format!("{hash}"),
        Answer::Pairs(_) => unreachable!("no script has a large response"),
        Answer::Leases { leases, .. } => format!("{leases:?}"),
        Answer::Lease(_)
        | Answer::Auth { .. }
        | Answer::Metadata(_)
        | Answer::Quotas(_)
        | Answer::KeysSize(_)
        | Answer::Allowed { .. } => {
            unreachable!("scripts have no syntax for this query")
        }
    }))
}

fn show(result: Result<String, RequestError>) -> String {
    result.unwrap_or_else(|rejected| format!("{:?}: {rejected}", rejected.code()))
}

fn show_stats(stats: Stats) -> String {
    let Stats { key_count, change_count, records_size_bytes, clock_ms, .. } = stats;
    let Stats { session_count, results_size_bytes, .. } = stats;
    format!(
        "keys={key_count} changes={change_count} records={records_size_bytes}B clock={clock_ms} \
         sessions={session_count} results={results_size_bytes}B"
    )
}

fn show_response(response: &Response) -> String {
    match response {
        Response::Put(put) => show_put(put),
        Response::DeleteRange(delete) => show_delete(delete),
        Response::Txn(txn) => show_txn(txn),
        Response::Compact(compact) => format!("rev={}", compact.revision),
        Response::SessionOpened { client, .. } => format!("client={client}"),
        Response::SessionClosed { revision } => format!("closed rev={revision}"),
        Response::Auth { .. } | Response::Set { .. } => "done".to_owned(),
        Response::VersionRaised { version, .. } => format!("version={version}"),
        Response::LeaseGranted { lease, ttl_s, .. } => format!("lease={lease} ttl={ttl_s}"),
        Response::LeaseRevoked { revision, .. } => format!("revoked rev={revision}"),
        Response::LeasesTended { revision, .. } => format!("tended rev={revision}"),
    }
}

fn show_put(put: &PutResponse) -> String {
    let prev = put.prev_kv.iter().map(|kv| format!(" prev {}", show_kv(kv)));
    format!("rev={}{}", put.revision, prev.collect::<String>())
}

fn show_delete(delete: &crate::DeleteRangeResponse) -> String {
    let prev = delete.prev_kvs.iter().map(|kv| format!(" prev {}", show_kv(kv)));
    format!("rev={} deleted={}{}", delete.revision, delete.deleted, prev.collect::<String>())
}

fn show_range(range: &RangeResponse) -> String {
    let more = if range.more { " more" } else { "" };
    let kvs = range.kvs.iter().map(|kv| format!(" {}", show_kv(kv))).collect::<String>();
    format!("rev={} count={}{more}{kvs}", range.revision, range.count)
}

fn show_txn(txn: &TxnResponse) -> String {
    let branch = if txn.succeeded { "then" } else { "else" };
    let responses = txn.responses.iter().map(|response| match response {
        ResponseOp::Range(range) => format!(" ({})", show_range(range)),
        ResponseOp::Put(put) => format!(" ({})", show_put(put)),
        ResponseOp::DeleteRange(delete) => format!(" ({})", show_delete(delete)),
        ResponseOp::Txn(txn) => format!(" ({})", show_txn(txn)),
    });
    format!("rev={} {branch}{}", txn.revision, responses.collect::<String>())
}

/// `key=value[create,mod,version]`.
fn show_kv(kv: &KeyValue) -> String {
    let key = kv.key.escape_ascii();
    let value = kv.value.escape_ascii();
    format!("{key}={value}[{},{},{}]", kv.create_revision, kv.mod_revision, kv.version)
}

struct Words<'a> {
    words: Vec<&'a str>,
    place: usize,
}

impl<'a> Words<'a> {
    fn new(line: &'a str) -> Self {
        Self { words: line.split_whitespace().collect(), place: 0 }
    }

    fn query(&mut self) -> Query {
        match self.next() {
            "get" => Query::Range(self.range()),
            "read" => Query::Txn(self.skip("txn").txn()),
            "leases" => Query::Leases,
            "hashkv" if self.at_end() => Query::HashKv { revision: Revision(0) },
            "hashkv" => Query::HashKv { revision: Revision(self.number()) },
            other => panic!("unknown query {other}"),
        }
    }

    fn next(&mut self) -> &'a str {
        self.place += 1;
        self.words[self.place - 1]
    }

    fn at_end(&self) -> bool {
        self.words.get(self.place).is_none_or(|word| [")", "then", "else"].contains(word))
    }

    fn skip(&mut self, expected: &str) -> &mut Self {
        assert_eq!(self.next(), expected);
        self
    }

    fn number<T: std::str::FromStr<Err: std::fmt::Debug>>(&mut self) -> T {
        self.next().parse().unwrap()
    }

    fn bytes(&mut self) -> Bytes {
        bytes(self.next())
    }

    fn options(&mut self) -> Vec<(&'a str, i64)> {
        let mut options = Vec::new();
        while !self.at_end() {
            let word = self.next();
            let (name, value) = word.split_once('=').unwrap_or((word, "0"));
            let targets = ["key", "version", "create", "mod", "value"];
            let target = targets.iter().zip(0..).find(|(target, _)| **target == value);
            options.push((name, target.map_or_else(|| value.parse().unwrap(), |(_, index)| index)));
        }
        options
    }

    /// A second key, if the next word is not an option.
    fn end(&mut self) -> Bytes {
        let is_key = |word: &str| !word.contains('=') && !FLAGS.contains(&word);
        match self.words.get(self.place) {
            Some(word) if !self.at_end() && is_key(word) => self.bytes(),
            _ => Bytes::new(),
        }
    }

    fn request(&mut self) -> Request {
        match self.next() {
            "put" => Request::Put(self.put()),
            "del" => Request::DeleteRange(self.delete()),
            "txn" => Request::Txn(self.txn()),
            "compact" => compact(Revision(self.number())),
            "raise" => Request::RaiseVersion { version: self.number() },
            "grant" => Request::GrantLease { lease: LeaseId(self.number()), ttl_s: self.number() },
            "revoke" => Request::RevokeLease { lease: LeaseId(self.number()) },
            "expire" => {
                let ended = std::iter::from_fn(|| (!self.at_end()).then(|| self.number()));
                Request::TendLeases { left: Vec::new(), ended: ended.map(LeaseId).collect() }
            }
            "open" => Request::OpenSession { ttl_ms: self.number() },
            "close" => Request::CloseSession { client: ClientId(self.number()) },
            other => panic!("unknown request {other}"),
        }
    }

    fn put(&mut self) -> PutRequest {
        let mut put =
            PutRequest { key: self.bytes(), value: self.bytes(), ..PutRequest::default() };
        for (name, value) in self.options() {
            match name {
                "prev" => put.prev_kv = true,
                "ignore_value" => put.ignore_value = true,
                "ignore_lease" => put.ignore_lease = true,
                "lease" => put.lease = LeaseId(value),
                other => panic!("unknown option {other}"),
            }
        }
        put
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let key = self.bytes();
        let range_end = self.end();
        DeleteRangeRequest { key, range_end, prev_kv: !self.options().is_empty() }
    }

    fn range(&mut self) -> RangeRequest {
        let mut range =
            RangeRequest { key: self.bytes(), range_end: self.end(), ..RangeRequest::default() };
        for (name, value) in self.options() {
            match name {
                "limit" => range.limit = value,
                "rev" => range.revision = Revision(value),
                "sort" => range.sort_target = i32::try_from(value).unwrap().try_into().unwrap(),
                "asc" => range.sort_order = SortOrder::Ascend,
                "desc" => range.sort_order = SortOrder::Descend,
                "keys" => range.keys_only = true,
                "count" => range.count_only = true,
                "min_mod" => range.min_mod_revision = Revision(value),
                "max_mod" => range.max_mod_revision = Revision(value),
                "min_create" => range.min_create_revision = Revision(value),
                "max_create" => range.max_create_revision = Revision(value),
                other => panic!("unknown option {other}"),
            }
        }
        range
    }

    fn txn(&mut self) -> TxnRequest {
        let mut txn = TxnRequest::default();
        self.skip("if");
        while self.words[self.place] != "then" {
            txn.compare.push(compare(self.next()));
        }
        self.skip("then");
        txn.success = self.ops();
        if self.words.get(self.place) == Some(&"else") {
            self.skip("else");
            txn.failure = self.ops();
        }
        txn
    }

    fn ops(&mut self) -> Vec<RequestOp> {
        let mut ops = Vec::new();
        while self.words.get(self.place) == Some(&"(") {
            self.skip("(");
            ops.push(match self.next() {
                "get" => RequestOp::Range(self.range()),
                "put" => RequestOp::Put(self.put()),
                "del" => RequestOp::DeleteRange(self.delete()),
                "txn" => RequestOp::Txn(self.txn()),
                other => panic!("unknown operation {other}"),
            });
            self.skip(")");
        }
        ops
    }
}

fn compare(word: &str) -> Compare {
    let (field, rest) = word.split_once(':').unwrap();
    let (sign, result) = [
        ("!=", CompareResult::NotEqual),
        ("=", CompareResult::Equal),
        ("<", CompareResult::Less),
        (">", CompareResult::Greater),
    ]
    .into_iter()
    .find(|(sign, _)| rest.contains(sign))
    .unwrap();
    let (span, value) = rest.split_once(sign).unwrap();
    let (key, range_end) = span.split_once("..").unwrap_or((span, "''"));
    let number = || value.parse().unwrap();
    let target = match field {
        "version" => CompareTarget::Version(number()),
        "create" => CompareTarget::Create(Revision(number())),
        "mod" => CompareTarget::Mod(Revision(number())),
        "value" => CompareTarget::Value(bytes(value)),
        "lease" => CompareTarget::Lease(LeaseId(number())),
        other => panic!("unknown field {other}"),
    };
    Compare { result, target, key: bytes(key), range_end: bytes(range_end) }
}

fn bytes(word: &str) -> Bytes {
    match word {
        "''" => Bytes::new(),
        "\\0" => Bytes::from_static(b"\0"),
        word => Bytes::copy_from_slice(word.as_bytes()),
    }
}

/// The options without a value that can follow a key.
const FLAGS: [&str; 5] = ["prev", "asc", "desc", "keys", "count"];
