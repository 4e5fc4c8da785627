//! Checks every decision on a token against the committed log and the token's uses. It never looks
//! at a token's contents or at auth revisions.
//!
//! Invariants:
//! - a token is rejected if it is altered or expired, or if the server has applied its revocation;
//! - any other token is accepted, unless it is revoked or the server's state precedes its login;
//! - no server, however far behind, gives a token access to keys at an index after its revocation.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Index, Instant, MemberId};
use kvraft_kv::{AuthRequest, Request};
use kvraft_replica::Now;

use crate::{
    types::{Counter, Rule},
    wording::plain,
    world::{Findings, Notice, Observer, World},
};

/// The origin of a token.
#[derive(Clone, Debug)]
pub(crate) struct Issued {
    pub(crate) user: Bytes,
    /// The index at which the login read the password.
    pub(crate) index: Index,
    pub(crate) wall_ms: u64,
    /// The TTL of a simple token, or `None` for a JSON Web Token.
    pub(crate) ttl: Option<Duration>,
}

/// A server's decision. Tokens are numbered in the order of their issue, and times are local.
#[derive(Debug)]
pub(crate) enum TokenReport {
    /// A login that has read the state at `index` requires this hash, or fails.
    Login {
        user: Bytes,
        index: Index,
        hash: Option<Bytes>,
    },
    Issued(Issued),
    /// A server that has applied `floor` accepts a token as `user`, or rejects it. An altered token
    /// has no number.
    Verified {
        server: MemberId,
        number: Option<usize>,
        floor: Index,
        now: Now,
        user: Option<Bytes>,
    },
    /// A request with a token has accessed a key at this index.
    Served {
        number: usize,
        index: Index,
    },
    /// A server has received another's usage frames.
    Shared {
        from: (MemberId, Instant),
        to: (MemberId, Instant),
    },
}

#[derive(Debug, Default)]
pub(crate) struct Tokens {
    issued: Vec<Issued>,
    /// The entries that end one user's password, or disable authentication.
    revocations: Vec<(Index, Option<Bytes>)>,
    /// The time until which the uses that a running server knows of keep each token alive.
    renewals: BTreeMap<MemberId, BTreeMap<usize, Instant>>,
}

impl Observer for Tokens {
    fn observe(&mut self, world: &World, notice: &Notice<'_>, out: &mut Findings) {
        match (*notice, notice.report()) {
            (Notice::Committed(index), _) => self.on_committed(world, index),
            (Notice::Recovered(id, _), _) => drop(self.renewals.remove(&id)),
            (_, Some(report)) => {
                if let Some(problem) = self.objection(world, report, out) {
                    let detail = format!("{problem}: {}", plain(&report));
                    out.fail(Rule::TokensFollowTheLog, detail);
                }
            }
            _ => {}
        }
    }
}

impl Tokens {
    fn on_committed(&mut self, world: &World, index: Index) {
        let effect = world.ledger.model.effect(index).filter(|it| it.result.is_ok());
        let Some(Request::Auth(change)) = effect.map(|it| &it.command.request) else { return };
        match change {
            AuthRequest::ChangePassword { name, .. } | AuthRequest::DeleteUser { name } => {
                self.revocations.push((index, Some(name.clone())));
            }
            AuthRequest::Disable => self.revocations.push((index, None)),
            _ => {}
        }
    }

    /// Whether an entry up to `index` revokes a token. As in etcd, disabling authentication revokes
    /// only simple tokens.
    fn is_revoked(&self, token: &Issued, index: Index) -> bool {
        let mut later = self.revocations.iter().filter(|(at, _)| token.index < *at && *at <= index);
        later.any(|(_, user)| {
            user.as_ref().map_or_else(|| token.ttl.is_some(), |it| *it == token.user)
        })
    }

    fn objection(
        &mut self,
        world: &World,
        report: &TokenReport,
        out: &mut Findings,
    ) -> Option<&'static str> {
        let accounts_at = |index| {
            world.ledger.model.at(index).map(|it| &it.accounts).filter(|it| it.is_enabled())
        };
        match *report {
            TokenReport::Login { ref user, index, ref hash } => {
                let password = accounts_at(index).and_then(|it| it.passwords.get(user));
                let expected = password.filter(|(it, _)| !it.none).map(|(it, _)| &it.hash);
                (hash.as_ref() != expected).then_some("a login requires the wrong password")
            }
            TokenReport::Issued(ref token) => {
                self.issued.push(token.clone());
                None
            }
            TokenReport::Verified { number: None, ref user, .. } => {
                user.as_ref().map(|_| "an altered token is accepted")
            }
            TokenReport::Verified { server, number: Some(number), floor, now, ref user } => {
                let token = &self.issued[number];
                let is_revoked = self.is_revoked(token, floor);
                let is_current =
                    token.index <= floor && !self.is_revoked(token, world.ledger.end());
                let renewal = self.renewals.entry(server).or_default().entry(number).or_default();
                let age = Duration::from_millis(now.wall_ms.saturating_sub(token.wall_ms));
                let is_old = token.ttl.is_some_and(|ttl| age >= ttl);
                let is_expired = is_old && *renewal <= now.instant;
                let Some(user) = user else {
                    out.counts.add(Counter::RevokedTokenRejected, is_revoked.into());
                    out.counts.add(Counter::ExpiredTokenRejected, is_current.into());
                    return (is_current && !is_expired).then_some("a valid token is rejected");
                };
                out.counts.add(Counter::TokenRenewed, is_old.into());
                *renewal = now.instant + token.ttl.unwrap_or_default();
                match () {
                    () if is_revoked => Some("a revoked token is accepted"),
                    () if is_expired => Some("an expired token is accepted"),
                    () => (*user != token.user).then_some("a token is accepted for another user"),
                }
            }
            TokenReport::Served { number, index } => (accounts_at(index).is_some()
                && self.is_revoked(&self.issued[number], index))
            .then_some("a revoked token has accessed a key"),
            TokenReport::Shared { from: (from, sent), to: (to, received) } => {
                for (number, until) in self.renewals.get(&from)?.clone() {
                    let known = self.renewals.entry(to).or_default().entry(number).or_default();
                    *known = (received + until.since(sent)).max(*known);
                }
                None
            }
        }
    }
}
