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
    pub(super) needs_settling: bool,
}

pub(super) const SCENARIOS: &[Scenario] = &[
    scenario(Kind::Plain, 1_000, "puts", &[both("json-puts", settled_script("client json-puts"))]),
    scenario(Kind::Tls, 1_000, "puts", &[both("tls-puts", settled_script("client puts"))]),
    scenario(
        Kind::Tls,
        50,
        "connections",
        &[both("tls-connections", script("client connections"))],
    ),
    scenario(Kind::Passwords, 1_000, "puts", &[both("token-puts", settled_script("client puts"))]),
    scenario(Kind::Jwt, 1_000, "puts", &[both("jwt-puts", settled_script("client puts"))]),
    scenario(Kind::Passwords, 2, "logins", &[both("logins", script("client connections"))]),
    scenario(Kind::Plain, 100, "calls", ACCESS),
    scenario(
        Kind::Plain,
        100,
        "leases of 10 keys",
        &[both("leases", settled_script("client leases"))],
    ),
    scenario(Kind::Plain, 10, "commands", START),
    scenario(Kind::Plain, 10_000, "keys", KEYS)
        .with_preparation(settled_script("client fill >revision")),
    scenario(Kind::Plain, 10_000, "puts", PROMPT).with_preparation(script("client script >script")),
    scenario(Kind::Audited, 10_000, "lines", WHO)
        .with_preparation(script("client script | kvraft client --ch-capacity 64")),
    scenario(Kind::Imported, 1_000, "revisions", FOLLOW)
        .with_preparation(script("ETCDCTL_ENDPOINTS=$SOURCE client puts")),
    scenario(Kind::Coordinated, 300, "puts", COORDINATED)
        .with_preparation(script("client script >script")),
    scenario(Kind::Traced, 300, "puts", TRACED).with_preparation(script("client script >script")),
    scenario(Kind::None, 100, "operations per client", SIMULATION),
    scenario(Kind::None, 1, "runs", SEARCH),
];

const ACCESS: &[Row] = &[
    both("roles", settled_script("client roles")),
    both("permissions", settled_script("client permissions")),
];

const START: &[Row] =
    &[row("start", script("repeat kvraft get k")).with_etcd("repeat etcdctl get k")];

const KEYS: &[Row] = &[
    row("get", script("kvraft get key/ --prefix")).with_etcd("etcdctl get key/ --prefix"),
    row("get-json", script("kvraft get key/ --prefix -w json"))
        .with_etcd("etcdctl get key/ --prefix -w json"),
    both("json-range", script("curl -fsS $ENDPOINTS/v3/kv/range -d \"{$ALL_KEYS}\"")),
    row("watch", script("until_output key/last kvraft watch key/ --prefix --rev 1"))
        .with_etcd("until_output key/last etcdctl watch key/ --prefix --rev 1"),
    // The text is `key/last` in base64.
    both(
        "json-watch",
        script("until_output a2V5L2xhc3Q= curl -sN $ENDPOINTS/v3/watch -d \"$ALL_EVENTS\""),
    ),
    row("usage", script("kvraft usage")),
    row("backup", script("kvraft backup backup.db")).with_etcd("etcdctl snapshot save backup.db"),
    row("restore", script("kvraft restore backup.db --data-dir restored"))
        .with_etcd("etcdutl snapshot restore backup.db --data-dir restored"),
    row("export", script("kvraft export export.db --data-dir restored")),
    row("del", settled_script("kvraft del key/ --prefix")).with_etcd("etcdctl del key/ --prefix"),
    row("revert", settled_script("kvraft revert key/ --prefix --to $(<revision) --yes")),
];

const PROMPT: &[Row] = &[
    row("prompt", settled_script("kvraft client --ch-capacity 64 <script")),
    row("log", script("kvraft log \"$DATA\"")),
    row("replay", script("kvraft replay \"$DATA\"")),
];

const WHO: &[Row] = &[row("who", script("kvraft who key/ --prefix --from audit.log*"))];

const FOLLOW: &[Row] = &[row(
    "follow",
    settled_script("until_output 'Stop etcd now' kvraft follow --from $SOURCE --finish"),
)];

const COORDINATED: &[Row] =
    &[row("coordinator", settled_script("kvraft client --coord $COORD <script"))];

const TRACED: &[Row] = &[
    row("traced", settled_script("kvraft client --coord $COORD --tracing-server $TRACING <script")),
    row("trace-check", script("kvraft trace check trace_output.log")),
    row("trace-verify", script("kvraft trace verify trace_output.log")),
    row("trace-convert", script("kvraft trace convert --to html trace_output.log -o run.html")),
];

const SIMULATION: &[Row] = &[
    row(
        "sim-html",
        script(
            "kvraft sim --seed 1 --plain --seconds 5 --clients 4 --ops-max $COUNT \
             --history run.jsonl --html run.html",
        ),
    ),
    row("check", script("kvraft check run.jsonl")),
];

const SEARCH: &[Row] = &[
    row("sim", script("kvraft sim --seeds 0..$COUNT")),
    row("sim-shrink", script("repeat violates kvraft sim --example stale-read --shrink")),
];

const fn scenario(servers: Kind, count: u32, unit: &'static str, rows: &'static [Row]) -> Scenario {
    Scenario { servers, count, unit, preparation: None, rows }
}

const fn row(name: &'static str, kvraft: Script) -> Row {
    Row { name, kvraft, etcd: None }
}

/// A row with the same script for both systems.
const fn both(name: &'static str, script: Script) -> Row {
    row(name, script).with_etcd(script.text)
}

const fn script(text: &'static str) -> Script {
    Script { text, needs_settling: false }
}

const fn settled_script(text: &'static str) -> Script {
    Script { text, needs_settling: true }
}

impl Scenario {
    const fn with_preparation(self, preparation: Script) -> Self {
        Self { preparation: Some(preparation), ..self }
    }
}

impl Row {
    const fn with_etcd(self, etcd: &'static str) -> Self {
        Self { etcd: Some(etcd), ..self }
    }

    pub(super) fn script(&self, system: System) -> Option<Script> {
        match system {
            System::Kvraft => Some(self.kvraft),
            System::Etcd => self.etcd.map(|text| Script { text, ..self.kvraft }),
        }
    }
}
