//! The rows of the benchmark, as Bash scripts.
//!
//! `$COUNT` is the size of a run, and `$DATA` the first server's data directory. `client` is
//! `tests/conformance/interfaces`, which calls the API through etcd's Go client.

use super::deployment::System;

/// The definitions that precede each script.
pub(super) const FUNCTIONS: &str = r#"
export KVRAFT_ENDPOINTS=${ENDPOINTS:-} ETCDCTL_ENDPOINTS=${ENDPOINTS:-}
ALL_KEYS='"key": "AA==", "range_end": "AA=="'
ALL_EVENTS="{\"create_request\": {$ALL_KEYS, \"start_revision\": 1}}"
repeat() { for _ in $(seq "$COUNT"); do "$@"; done; }
violates() { "$@" || [ $? = 100 ]; }
# Runs a command that does not exit by itself, until it prints the text in $1.
until_output() { exec 3< <(exec "${@:2}"); grep -qF "$1" <&3; kill $!; wait $! || true; }
"#;

/// The servers of a scenario. There is one server, unless stated otherwise.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    None,
    Plain,
    Tls,
    /// Authentication with simple tokens.
    Passwords,
    Jwt,
    /// The server writes `audit.log`.
    Audited,
    /// Three servers, and a coordinator at `$COORD`.
    Coordinated,
    /// As `Coordinated`, with a tracing server at `$TRACING`.
    Traced,
    /// Three servers that were imported from the etcd at `$SOURCE`.
    Imported,
}

/// Rows that run in order, with the same servers and in the same directory.
pub(super) struct Scenario {
    pub(super) servers: Kind,
    /// The usual size.
    pub(super) count: u32,
    pub(super) unit: &'static str,
    /// Runs before the rows, and is not reported.
    pub(super) preparation: Option<Script>,
    pub(super) rows: &'static [Row],
}

pub(super) struct Row {
    pub(super) name: &'static str,
    kvraft: Script,
    etcd: Option<&'static str>,
}

#[derive(Clone, Copy)]
pub(super) struct Script {
    pub(super) text: &'static str,
    /// Whether the script leaves the servers with changes to write in the background.
    pub(super) is_write: bool,
}

pub(super) const SCENARIOS: &[Scenario] = &[
    on(Kind::Plain, 1_000, "puts", &[both("json-puts", write("client json-puts"))]),
    on(Kind::Tls, 1_000, "puts", &[both("tls-puts", write("client puts"))]),
    on(Kind::Tls, 50, "connections", &[both("tls-connections", read("client connections"))]),
    on(Kind::Passwords, 1_000, "puts", &[both("token-puts", write("client puts"))]),
    on(Kind::Jwt, 1_000, "puts", &[both("jwt-puts", write("client puts"))]),
    on(Kind::Passwords, 2, "logins", &[both("logins", read("client connections"))]),
    on(Kind::Plain, 100, "calls", ACCESS),
    on(Kind::Plain, 100, "leases of 10 keys", &[both("leases", write("client leases"))]),
    on(Kind::Plain, 10, "commands", START),
    on(Kind::Plain, 10_000, "keys", KEYS).after(write("client fill >revision")),
    on(Kind::Plain, 10_000, "puts", PROMPT).after(read("client script >script")),
    on(Kind::Audited, 10_000, "lines", WHO)
        .after(read("client script | kvraft client --ch-capacity 64")),
    on(Kind::Imported, 1_000, "revisions", FOLLOW)
        .after(read("ETCDCTL_ENDPOINTS=$SOURCE client puts")),
    on(Kind::Coordinated, 300, "puts", COORDINATED).after(read("client script >script")),
    on(Kind::Traced, 300, "puts", TRACED).after(read("client script >script")),
    on(Kind::None, 100, "operations per client", SIMULATION),
    on(Kind::None, 1, "runs", SEARCH),
];

const ACCESS: &[Row] =
    &[both("roles", write("client roles")), both("permissions", write("client permissions"))];

const START: &[Row] = &[row("start", read("repeat kvraft get k")).beside("repeat etcdctl get k")];

const KEYS: &[Row] = &[
    row("get", read("kvraft get key/ --prefix")).beside("etcdctl get key/ --prefix"),
    row("get-json", read("kvraft get key/ --prefix -w json"))
        .beside("etcdctl get key/ --prefix -w json"),
    both("json-range", read("curl -fsS $ENDPOINTS/v3/kv/range -d \"{$ALL_KEYS}\"")),
    row("watch", read("until_output key/last kvraft watch key/ --prefix --rev 1"))
        .beside("until_output key/last etcdctl watch key/ --prefix --rev 1"),
    // The text is `key/last` in base64.
    both(
        "json-watch",
        read("until_output a2V5L2xhc3Q= curl -sN $ENDPOINTS/v3/watch -d \"$ALL_EVENTS\""),
    ),
    row("usage", read("kvraft usage")),
    row("backup", read("kvraft backup backup.db")).beside("etcdctl snapshot save backup.db"),
    row("restore", read("kvraft restore backup.db --data-dir restored"))
        .beside("etcdutl snapshot restore backup.db --data-dir restored"),
    row("export", read("kvraft export export.db --data-dir restored")),
    row("del", write("kvraft del key/ --prefix")).beside("etcdctl del key/ --prefix"),
    row("revert", write("kvraft revert key/ --prefix --to $(<revision) --yes")),
];

const PROMPT: &[Row] = &[
    row("prompt", write("kvraft client --ch-capacity 64 <script")),
    row("log", read("kvraft log \"$DATA\"")),
    row("replay", read("kvraft replay \"$DATA\"")),
];

const WHO: &[Row] = &[row("who", read("kvraft who key/ --prefix --from audit.log*"))];

const FOLLOW: &[Row] =
    &[row("follow", write("until_output 'Stop etcd now' kvraft follow --from $SOURCE --finish"))];

const COORDINATED: &[Row] = &[row("coordinator", write("kvraft client --coord $COORD <script"))];

const TRACED: &[Row] = &[
    row("traced", write("kvraft client --coord $COORD --tracing-server $TRACING <script")),
    row("trace-check", read("kvraft trace check trace_output.log")),
    row("trace-verify", read("kvraft trace verify trace_output.log")),
    row("trace-convert", read("kvraft trace convert --to html trace_output.log -o run.html")),
];

const SIMULATION: &[Row] = &[
    row(
        "sim-html",
        read(
            "kvraft sim --seed 1 --plain --seconds 5 --clients 4 --ops-max $COUNT \
             --history run.jsonl --html run.html",
        ),
    ),
    row("check", read("kvraft check run.jsonl")),
];

const SEARCH: &[Row] = &[
    row("sim", read("kvraft sim --seeds 0..$COUNT")),
    row("sim-shrink", read("repeat violates kvraft sim --example stale-read --shrink")),
];

const fn on(servers: Kind, count: u32, unit: &'static str, rows: &'static [Row]) -> Scenario {
    Scenario { servers, count, unit, preparation: None, rows }
}

const fn row(name: &'static str, kvraft: Script) -> Row {
    Row { name, kvraft, etcd: None }
}

/// A row with the same script for both systems.
const fn both(name: &'static str, script: Script) -> Row {
    row(name, script).beside(script.text)
}

const fn read(text: &'static str) -> Script {
    Script { text, is_write: false }
}

const fn write(text: &'static str) -> Script {
    Script { text, is_write: true }
}

impl Scenario {
    const fn after(self, preparation: Script) -> Self {
        Self { preparation: Some(preparation), ..self }
    }
}

impl Row {
    const fn beside(self, etcd: &'static str) -> Self {
        Self { etcd: Some(etcd), ..self }
    }

    pub(super) fn script(&self, system: System) -> Option<Script> {
        match system {
            System::Kvraft => Some(self.kvraft),
            System::Etcd => self.etcd.map(|text| Script { text, ..self.kvraft }),
        }
    }
}
