//! An administrator that creates users and roles, enables authentication, and then keeps changing
//! them. It does not wait for responses, because the log shows the outcome of each change.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{MemberId, Prng};
use kvraft_kv::{AuthRequest, Password, Permission, PermissionKind, Request};

use crate::{
    model::Accounts,
    plan::{Milestone, directive::RootPassword},
    wording::plain,
    world::{Actor, Registration, Signal, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        world
            .config
            .accounts
            .then(|| Box::new(Administrator(world.root.fork("administrator"))) as _)
    },
    ..Registration::EMPTY
};

/// The number of users, and of roles.
const USER_COUNT: u64 = 2;

/// The number of roles that a user may get at once. Servers merge the permissions of that many.
const MANY_ROLE_COUNT: usize = 9;

/// The key ranges on which permissions are granted: all keys of a workload, overlapping subranges,
/// and single keys. Each role starts with the first two.
const RANGES: [(&str, &str); 12] = [
    ("k", "l"),
    ("/a/", "/a0"),
    ("k0", "k2"),
    ("k1", "l"),
    ("k0", ""),
    ("k1", ""),
    ("/", "0"),
    ("/b/", "/b0"),
    ("/a0", "/b/"),
    ("/a/0001", "\0"),
    ("/a/", "/a/0003"),
    ("/a/0000", ""),
];

/// The user of one of the plan's clients, who are assigned to the users in turn.
pub(super) fn user_of(client: u64) -> Bytes {
    format!("u{}", client % USER_COUNT).into()
}

fn role_of(number: u64) -> Bytes {
    format!("r{}", number % USER_COUNT).into()
}

fn grant(
    role: Bytes,
    kind: PermissionKind,
    (key, range_end): (&'static str, &'static str),
) -> AuthRequest {
    let permission = Permission { kind, key: key.into(), range_end: range_end.into() };
    AuthRequest::GrantPermission { role, permission: Some(permission) }
}

fn add_user(name: Bytes) -> AuthRequest {
    AuthRequest::AddUser { name, password: Password::default() }
}

/// The requests that create a user with its own role.
fn account(number: u64) -> Vec<AuthRequest> {
    let user = user_of(number);
    let role = role_of(number);
    let grants =
        RANGES[..2].iter().map(|range| grant(role.clone(), PermissionKind::ReadWrite, *range));
    let names = [add_user(user.clone()), AuthRequest::AddRole { name: role.clone() }];
    names
        .into_iter()
        .chain(grants)
        .chain([AuthRequest::GrantRole { user, role: role.clone() }])
        .collect()
}

/// The requests that give a user many roles, each with one permission.
fn many_roles(user: &Bytes, prng: &mut Prng) -> Vec<AuthRequest> {
    let requests = (0..MANY_ROLE_COUNT).flat_map(|number| {
        let role = Bytes::from(format!("m{number}"));
        let kind = prng.one_of(&[PermissionKind::Read, PermissionKind::Write]);
        [
            AuthRequest::AddRole { name: role.clone() },
            grant(role.clone(), kind, prng.one_of(&RANGES)),
            AuthRequest::GrantRole { user: user.clone(), role },
        ]
    });
    requests.collect()
}

fn send(world: &mut World, id: MemberId, request: AuthRequest) {
    if !world.servers[&id].is_up() {
        return;
    }
    let ticket = world.ticket(id, |_, _| ());
    world
        .trace
        .record(world.now, None, "accounts", ticket.0, || format!("s{id} {}", plain(&request)));
    world.propose(id, ticket, Request::Auth(request));
}

struct Administrator(Prng);

impl Actor for Administrator {
    fn start(&mut self, world: &mut World) {
        self.on_wake(world);
    }

    /// Sends one change to a held server, and one that this server learns of only from the log.
    fn on_signal(&mut self, world: &mut World, signal: &Signal) {
        let Signal::Milestone(held, Milestone::Prolong) = *signal else { return };
        for id in world.leader().into_iter().chain([held]) {
            let accounts = &world.ledger.model.newest().accounts;
            let request =
                if accounts.is_enabled() { self.draw(accounts) } else { add_user(user_of(0)) };
            send(world, id, request);
        }
    }
}

impl Administrator {
    fn on_wake(&mut self, world: &mut World) {
        if world.stage > Stage::Faults {
            return;
        }
        let accounts = &world.ledger.model.newest().accounts;
        let root = Bytes::from_static(b"root");
        let is_missing = |number: &u64| {
            !accounts.users.contains_key(&user_of(*number))
                || !accounts.roles.contains_key(&role_of(*number))
        };
        let mut requests: Vec<_> = (0..USER_COUNT).filter(is_missing).flat_map(account).collect();
        if world.config.quota == 0
            && accounts.roles.len() < MANY_ROLE_COUNT
            && self.0.chance(1, 100)
        {
            requests.extend(many_roles(&user_of(0), &mut self.0));
        }
        let awaits_servers = accounts.token_key.is_empty() && world.plan.has::<RootPassword>();
        if !awaits_servers && !accounts.users.get(&root).is_some_and(|roles| roles.contains(&root))
        {
            requests.extend([
                add_user(root.clone()),
                AuthRequest::GrantRole { user: root.clone(), role: root },
            ]);
        }
        if accounts.is_enabled() {
            requests.push(self.draw(accounts));
        } else if !awaits_servers {
            requests.push(AuthRequest::Enable { token_key: self.0.next_u64().to_string().into() });
        }
        if let Some(&id) = self.0.pick(&world.servers_in_use()) {
            for request in requests {
                send(world, id, request);
            }
        }
        let pause = self.0.duration(Duration::from_millis(1), world.config.election_timeout);
        world.later(pause, Self::on_wake);
    }

    /// Draws a change. Grants are more frequent than revocations.
    fn draw(&mut self, accounts: &Accounts) -> AuthRequest {
        let prng = &mut self.0;
        let user = user_of(prng.below(USER_COUNT));
        let role = role_of(prng.below(USER_COUNT));
        let (key, range_end) = prng.one_of(&RANGES);
        let kind =
            prng.one_of(&[PermissionKind::ReadWrite, PermissionKind::Read, PermissionKind::Write]);
        match prng.below(32) {
            0 | 1 | 29 => {
                AuthRequest::ChangePassword { name: user, hash: prng.below(100).to_string().into() }
            }
            2..=13 => grant(role, kind, (key, range_end)),
            14..=19 => {
                let granted: Vec<_> =
                    accounts.roles.get(&role).into_iter().flat_map(|it| it.keys()).collect();
                let (key, range_end) = prng
                    .pick(&granted)
                    .map_or_else(|| (key.into(), range_end.into()), |it| (*it).clone());
                AuthRequest::RevokePermission { role, key, range_end }
            }
            20..=22 => AuthRequest::GrantRole { user, role },
            23 => AuthRequest::RevokeRole { user, role },
            24 => AuthRequest::GrantRole { user, role: "root".into() },
            25 | 26 => AuthRequest::RevokeRole { user, role: "root".into() },
            27 => AuthRequest::DeleteUser { name: user },
            28 => AuthRequest::DeleteRole { name: role },
            30 if user == user_of(0) => AuthRequest::AddRole { name: "root".into() },
            30 => AuthRequest::DeleteUser { name: "root".into() },
            _ => AuthRequest::Disable,
        }
    }
}
