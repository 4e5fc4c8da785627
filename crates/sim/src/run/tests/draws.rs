//! Checks that seeds draw every kind of request and every setting.

use std::collections::{BTreeMap, BTreeSet};

use kvraft_base::MemberId;
use kvraft_kv::{Action, AuthQuery, AuthRequest, Query, Request};
use kvraft_raft::Change;
use kvraft_replica::{ClientRequest, LeaseRequest};

use crate::{
    run::{Scenario, simulation::Simulation},
    types::Choices,
    world::{Findings, Notice, Observer, Stage, World},
};

const SEED_COUNT_MAX: u64 = 500;

/// Defines a function that names a value's kind, and the list of those names. The match is
/// exhaustive, so a new kind must be added here.
macro_rules! kinds {
    ($function:ident, $all:ident, $type:ty: $($kind:pat),* $(,)?) => {
        const $all: &[&str] = &[$(stringify!($kind)),*];

        fn $function(value: &$type) -> &'static str {
            match value {
                $($kind => stringify!($kind),)*
            }
        }
    };
}

kinds! {
    kind_of_call, CALLS, ClientRequest:
    ClientRequest::Propose(_), ClientRequest::ChangeMembers(_),
    ClientRequest::Query { linearizable: true, .. }, ClientRequest::Query { .. },
    ClientRequest::Lease(LeaseRequest { renew: true, .. }), ClientRequest::Lease(_),
    ClientRequest::Transfer { to: None }, ClientRequest::Transfer { .. },
}

kinds! {
    kind_of_change, CHANGES, Change:
    Change::AddVoter { .. }, Change::AddLearner { .. }, Change::Remove { .. },
    Change::Promote { .. }, Change::Demote { .. }, Change::Update { .. },
}

kinds! {
    kind_of_write, WRITES, Request:
    Request::Put(_), Request::DeleteRange(_), Request::Txn(_), Request::Compact(_),
    Request::OpenSession { .. }, Request::CloseSession { .. }, Request::GrantLease { .. },
    Request::RevokeLease { .. }, Request::TendLeases { .. }, Request::RaiseVersion { .. },
    Request::SetLimits(_), Request::SetAlarm { .. }, Request::SetQuota { .. },
    Request::Auth(AuthRequest::Enable { .. }), Request::Auth(AuthRequest::Disable),
    Request::Auth(AuthRequest::AddUser { .. }), Request::Auth(AuthRequest::DeleteUser { .. }),
    Request::Auth(AuthRequest::AddRole { .. }), Request::Auth(AuthRequest::DeleteRole { .. }),
    Request::Auth(AuthRequest::GrantRole { .. }), Request::Auth(AuthRequest::RevokeRole { .. }),
    Request::Auth(AuthRequest::ChangePassword { .. }),
    Request::Auth(AuthRequest::GrantPermission { .. }),
    Request::Auth(AuthRequest::RevokePermission { .. }),
}

kinds! {
    kind_of_query, QUERIES, Query:
    Query::Range(_), Query::RangePage(_), Query::Txn(_), Query::Pairs(_), Query::HashKv { .. },
    Query::KeysSize(_),
    Query::Hash, Query::Lease { .. }, Query::Leases, Query::Quotas, Query::Metadata { .. },
    Query::Auth(AuthQuery::Status), Query::Auth(AuthQuery::Login { .. }),
    Query::Auth(AuthQuery::Users), Query::Auth(AuthQuery::User { .. }),
    Query::Auth(AuthQuery::Roles), Query::Auth(AuthQuery::Role { .. }),
    Query::CheckAccess(Action::Any), Query::CheckAccess(Action::Admin),
    Query::CheckAccess(Action::Watch(_)), Query::CheckAccess(Action::KeepAlive { .. }),
    Query::OnBehalfOf { .. },
}

#[derive(Default)]
struct SeenKinds(BTreeSet<&'static str>);

impl Observer for SeenKinds {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, _: &mut Findings) {
        if let Notice::Committed(index) = *notice {
            self.0.extend(
                world.ledger.model.effect(index).map(|it| kind_of_write(&it.command.request)),
            );
        }
        let Notice::Request { request, .. } = *notice else { return };
        self.0.insert(kind_of_call(request));
        if let ClientRequest::ChangeMembers(changes) = request {
            self.0.extend(changes.iter().map(kind_of_change));
        } else if let ClientRequest::Query { query, .. } = request
            && let Query::OnBehalfOf { query: inner, .. } = &**query
        {
            self.0.extend([kind_of_query(query), kind_of_query(inner)]);
        }
    }
}

fn simulations() -> impl Iterator<Item = Simulation> {
    (0..SEED_COUNT_MAX)
        .map(|seed| Simulation::new(&Scenario::draw(seed, Choices::default()), false).unwrap())
}

#[test]
fn seeds_send_every_kind_of_request() {
    let mut unseen = [CALLS, CHANGES, WRITES, QUERIES].concat();
    let is_complete = simulations().any(|mut run| {
        run.world.add_observer(Box::new(SeenKinds::default()));
        while run.world.stage == Stage::Faults && run.step().unwrap() {}
        unseen.retain(|kind| !run.world.observer::<SeenKinds>().0.contains(kind));
        unseen.is_empty()
    });
    assert!(is_complete, "no workload sends {unseen:?}");
}

/// The fields that are equal in all seeds.
const CONSTANT_FIELDS: &[&str] = &[
    // These identify a process, or describe its build.
    "cluster",
    "incarnation",
    "seed",
    "raft.id",
    "versions.oldest",
    // Only offline commands set these.
    "store.accepts_damaged_table",
    "store.accepts_lost_end",
    // A margin would only hide mistakes in the bound on clock drift.
    "raft.lease.margin",
    // This records the order of a written plan's lines, and is no setting.
    "uncapped_sizes",
    // Only a plain run omits this check.
    "probes_servers",
    // These affect only the simulator. Except in a storm, a seed leaves some servers broken.
    "trace_line_count",
    "leave_broken",
    "lease.margin",
];

/// The path and value of each field in pretty-printed `Debug` output, including nested ones.
fn fields(text: &str) -> BTreeMap<String, String> {
    let mut open = Vec::<(usize, String)>::new();
    let mut values = BTreeMap::<_, String>::new();
    for line in text.lines() {
        let depth = line.len() - line.trim_start().len();
        open.retain(|(outer, _)| *outer < depth);
        if let Some((name, _)) = line.trim_start().split_once(": ") {
            let parent = open.last().map(|(_, path)| format!("{path}.")).unwrap_or_default();
            open.push((depth, parent + name));
        }
        open.iter().for_each(|(_, path)| values.entry(path.clone()).or_default().push_str(line));
    }
    values
}

#[test]
fn seeds_vary_every_setting() {
    let mut values = BTreeMap::<String, BTreeSet<String>>::new();
    let mut constant = Vec::new();
    let is_complete = simulations().any(|run| {
        let options = run.world.open_options(MemberId(1), 0);
        for (path, value) in fields(&format!("{options:#?}\n{:#?}", run.world.config)) {
            values.entry(path).or_default().insert(value);
        }
        constant = values.keys().filter(|path| values[*path].len() == 1).cloned().collect();
        constant.retain(|path: &String| !CONSTANT_FIELDS.contains(&path.as_str()));
        constant.is_empty()
    });
    assert!(is_complete, "no seed changes {constant:?}: add sizes for them to `types/settings.rs`");
}
