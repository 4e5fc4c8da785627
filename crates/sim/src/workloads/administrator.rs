//! A simulated administrator that creates users and roles, enables authentication, and then keeps
//! changing permissions.
//!
//! It does not wait for responses, because the log shows the outcome of each change.

use std::time::Duration;

use bytes::Bytes;
use kvraft_base::{MemberId, Prng};
use kvraft_kv::{
    AuthRequest, Password, Permission, PermissionKind, Request, Requester, VERSION_AUTH,
};

use crate::world::{Event, LANE_DELAY, World, server::Waiter};

/// The number of users. Clients are assigned to them round-robin.
const USER_COUNT: u64 = 2;

/// The key ranges on which permissions are granted: all client keys, overlapping subranges, and
/// single keys.
const RANGES: [(&str, &str); 6] =
    [("k", "l"), ("k", "l"), ("k0", "k2"), ("k1", "l"), ("k0", ""), ("k1", "")];

const PAUSE_MAX: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(crate) struct Administrator {
    prng: Prng,
}

impl Administrator {
    pub(crate) fn new(root: &Prng) -> Self {
        Self { prng: root.fork("administrator") }
    }

    /// Draws a permission change. Grants are more frequent than revocations.
    fn draw(&mut self) -> AuthRequest {
        let prng = &mut self.prng;
        let (user, role) = (user(prng.below(USER_COUNT)), role(prng.below(USER_COUNT)));
        let (key, range_end) = prng.one_of(&RANGES);
        let kinds = [PermissionKind::ReadWrite, PermissionKind::Read, PermissionKind::Write];
        let kind = *prng.pick(&kinds).expect("the list is not empty");
        match prng.below(16) {
            0..=5 => grant(role, kind, (key, range_end)),
            6..=9 => {
                AuthRequest::RevokePermission { role, key: key.into(), range_end: range_end.into() }
            }
            10..=12 => AuthRequest::GrantRole { user, role },
            13 => AuthRequest::RevokeRole { user, role },
            14 => AuthRequest::GrantRole { user, role: "root".into() },
            _ if prng.chance(1, 2) => AuthRequest::RevokeRole { user, role: "root".into() },
            _ => AuthRequest::Disable,
        }
    }
}

fn user(number: u64) -> Bytes {
    format!("u{number}").into()
}

fn role(number: u64) -> Bytes {
    format!("r{number}").into()
}

fn grant(role: Bytes, kind: PermissionKind, (key, range_end): (&str, &str)) -> AuthRequest {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    AuthRequest::GrantPermission { role, permission: Some(Permission { kind, key, range_end }) }
}

/// The requests that create the users and roles needed before authentication is enabled.
fn setup_requests() -> Vec<AuthRequest> {
    let add = |name: Bytes| AuthRequest::AddUser { name, password: Password::default() };
    let root = Bytes::from_static(b"root");
    let mut all =
        vec![add(root.clone()), AuthRequest::GrantRole { user: root.clone(), role: root }];
    for number in 0..USER_COUNT {
        let (user, role) = (user(number), role(number));
        let range = RANGES[0];
        all.extend([add(user.clone()), AuthRequest::AddRole { name: role.clone() }]);
        all.push(AuthRequest::GrantRole { user, role: role.clone() });
        all.push(grant(role, PermissionKind::ReadWrite, range));
    }
    all
}

impl World {
    pub(crate) fn start_administrator(&mut self) {
        if self.administrator.is_some() {
            self.after(LANE_DELAY, Event::AdministratorWake);
        }
    }

    /// A client's identity according to this server. Anonymous if authentication is disabled.
    pub(crate) fn identity_of(&self, client: u64, server: MemberId) -> Requester {
        let lanes = self.servers[&server].lanes.as_ref();
        let status = lanes.map(|lanes| lanes.machine.kv().auth_status());
        status.filter(|status| status.enabled).map_or_else(Requester::default, |status| Requester {
            user: user(client % USER_COUNT),
            auth_revision: status.revision,
        })
    }

    pub(crate) fn on_administrator_wake(&mut self) {
        let servers = self.servers_in_use();
        let is_active = !self.second_phase.has_begun();
        let Some(administrator) = self.administrator.as_mut().filter(|_| is_active) else { return };
        let server = administrator.prng.pick(&servers).copied();
        let pause = administrator.prng.duration(Duration::from_millis(1), PAUSE_MAX);
        let requests = if self.states.has_authentication() {
            vec![administrator.draw()]
        } else if self.states.user_count() <= USER_COUNT {
            setup_requests()
        } else {
            vec![AuthRequest::Enable { token_key: "key".into() }]
        };
        for request in requests {
            server.into_iter().for_each(|server| self.submit_auth_request(server, request.clone()));
        }
        self.after(pause, Event::AdministratorWake);
    }

    fn submit_auth_request(&mut self, id: MemberId, request: AuthRequest) {
        let Some(lanes) = self.servers.lanes(id) else { return };
        // Skip the request until the cluster version supports authentication. In production, the
        // API layer makes this check.
        if lanes.machine.kv().cluster_version() < VERSION_AUTH {
            return;
        }
        let ticket = self.server(id).ticket(Waiter::Administrator);
        self.trace.record(self.now, None, "accounts", ticket.0, || format!("s{id} {request:?}"));
        self.submit_request(id, ticket, self.own_proposal(id, ticket, Request::Auth(request)));
    }
}
