//! Clients that log in, and then present their tokens to any server: fresh, idle, revoked and
//! altered ones. The servers decide with [`kvraft_replica::policy::tokens`].
//!
//! A checksum stands in for the HMAC, and a JSON Web Token is only its verified claims.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::{Index, Instant, Prng, checksum, checksum_append};
use kvraft_kv::{Login, Query, RangeRequest, Request, Requester};
use kvraft_replica::{
    Now, Outcome, Reply,
    policy::tokens::{
        Attempts, Mac, Signer, SimpleToken, TokenCache, expected_password, has_same_password,
        is_outdated, is_usage_frame,
    },
};

use super::{administrator::user_of, process::Process, put};
use crate::{
    checks::{Issued, TokenReport},
    network::Endpoint,
    plan::directive,
    types::Draft,
    wording::plain,
    world::{Actor, Draw, Registration, Stage, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let ttl = world.plan.last::<directive::Logins>()?.ttl;
        let prng = world.root.fork("logins");
        Some(Box::new(Logins { ttl, prng, tokens: Vec::new(), caches: BTreeMap::new() }))
    },
    draw: Some(Draw::of::<directive::Logins>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if draft.config.accounts {
        let ttl = draft.config.faults_until / prng.one_of(&[4, 8, 16]);
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).min(300_000);
        draft.add(directive::Logins { ttl: Duration::from_millis(ttl_ms) });
    }
}

/// Clients present only this many of the newest tokens.
const TOKEN_COUNT_MAX: u64 = 6;

/// A key that the administrator's roles permit at first.
const KEY: &str = "/a/token";

struct Checksum;

impl Signer for Checksum {
    fn sign(key: &[u8], message: &[u8]) -> Mac {
        let sum = checksum_append(checksum(key), message).to_le_bytes();
        std::array::from_fn(|at| sum[at % sum.len()])
    }

    fn verify(key: &[u8], message: &[u8], mac: &Mac) -> bool {
        Self::sign(key, message) == *mac
    }
}

#[derive(Clone, PartialEq)]
enum Token {
    Simple(Bytes),
    Jwt(Requester),
}

/// A request with a token.
struct Presented {
    process: Process,
    token: Token,
    /// The token's number, or `None` if the client has altered it.
    number: Option<usize>,
    /// An index that the verification must reflect.
    floor: Index,
    /// The earlier attempts, if this is a retry.
    attempts: Option<Attempts>,
}

struct Logins {
    ttl: Duration,
    prng: Prng,
    tokens: Vec<Token>,
    caches: BTreeMap<Process, TokenCache<Bytes>>,
}

impl Actor for Logins {
    fn start(&mut self, world: &mut World) {
        self.on_wake(world);
    }
}

/// A server's clocks in whole milliseconds, the precision of usage frames.
fn now(world: &World, process: Process) -> Now {
    let now = world.servers[&process.id].now(world.now);
    Now { instant: Instant(now.instant.0 - now.instant.0 % 1_000_000), ..now }
}

/// Whether a server reads credentials from its local state. It does so without the production delay,
/// which is longer than most simulated outages.
fn reads_locally(world: &World, process: Process) -> bool {
    process
        .replica(world)
        .is_some_and(|it| !it.node.raft().knows_leader() && it.machine.kv().applied().index.0 > 0)
}

impl Logins {
    fn cache(&mut self, world: &mut World, process: Process) -> &mut TokenCache<Bytes> {
        self.caches.entry(process).or_insert_with(|| {
            world.later(Duration::ZERO, move |it: &mut Self, world| it.broadcast(world, process));
            TokenCache::new(self.ttl)
        })
    }

    fn on_wake(&mut self, world: &mut World) {
        if world.stage > Stage::Faults {
            return;
        }
        let pause = self.prng.duration(Duration::from_millis(1), world.config.election_timeout / 2);
        world.later(pause, Self::on_wake);
        let Some(process) = Process::draw(world, &mut self.prng) else { return };
        let age = self.prng.below(TOKEN_COUNT_MAX).min(self.prng.below(TOKEN_COUNT_MAX));
        let newest_first = (0..self.tokens.len()).rev().zip(0..=age);
        let number = match newest_first.last() {
            Some((number, _)) if self.prng.chance(7, 8) => number,
            _ => return self.log_in(world, process),
        };
        let (token, number) = match self.tokens[number].clone() {
            Token::Simple(text) if self.prng.chance(1, 16) => {
                let flipped = self.prng.below(text.len() as u64);
                let bytes = text.iter().zip(0..).map(|(byte, at)| byte ^ u8::from(at == flipped));
                (Token::Simple(bytes.collect()), None)
            }
            token => (token, Some(number)),
        };
        self.verify(
            world,
            Presented { process, token, number, floor: Index::ZERO, attempts: None },
        );
    }

    fn log_in(&mut self, world: &mut World, process: Process) {
        let user = user_of(self.prng.next_u64());
        let linearizable = !reads_locally(world, process);
        process.read_login(
            world,
            user.clone(),
            linearizable,
            move |it: &mut Self, world, found| {
                let Some((login, index)) = found else { return };
                let expected = expected_password(&login).ok();
                let hash = expected.as_ref().map(|(hash, _)| hash.clone());
                world.report(&TokenReport::Login { user: user.clone(), index, hash });
                let Some((_, since)) = expected else { return };
                // Users may change while the server hashes the password.
                let hashing = it.prng.duration(Duration::ZERO, world.config.election_timeout / 2);
                world.later(hashing, move |it: &mut Self, world| {
                    if Process::of(world, process.id) == Some(process) {
                        it.issue(world, process, (user, since), (&login, index));
                    }
                });
            },
        );
    }

    fn issue(
        &mut self,
        world: &mut World,
        process: Process,
        (user, since): (Bytes, u64),
        (login, index): (&Login, Index),
    ) {
        let wall_ms = now(world, process).wall_ms;
        let ttl = self.prng.chance(3, 4).then_some(self.ttl);
        let token = match ttl {
            Some(_) => Token::Simple(SimpleToken::issue::<Checksum>(
                &user,
                since,
                &login.token_key,
                wall_ms,
            )),
            None => {
                Token::Jwt(Requester { user: user.clone(), auth_revision: login.status.revision })
            }
        };
        if self.tokens.contains(&token) {
            return;
        }
        let number = Some(self.tokens.len());
        self.tokens.push(token.clone());
        world.report(&TokenReport::Issued(Issued { user, index, wall_ms, ttl }));
        self.admit(
            world,
            Presented { process, token, number, floor: index, attempts: None },
            login,
        );
    }

    fn verify(&mut self, world: &mut World, mut request: Presented) {
        let process = request.process;
        let Some(kv) = process.replica(world).map(|it| it.machine.kv()) else { return };
        let status = kv.auth_status();
        let instant = now(world, process).instant;
        request.floor = kv.applied().index;
        let (known, user) = match &request.token {
            _ if !status.enabled => return,
            Token::Simple(text) => (
                self.cache(world, process).find(text, status.revision, instant),
                SimpleToken::decode(text).map(|it| it.user),
            ),
            Token::Jwt(it) => {
                ((!is_outdated(it, status)).then(|| it.clone()), Some(it.user.clone()))
            }
        };
        let user = match user {
            Some(user) if known.is_none() => user,
            _ => return self.on_verified(world, request, known),
        };
        let linearizable = !reads_locally(world, process);
        process.read_login(world, user, linearizable, move |it: &mut Self, world, found| {
            if let Some((login, floor)) = found {
                it.admit(world, Presented { floor, ..request }, &login);
            }
        });
    }

    fn admit(&mut self, world: &mut World, request: Presented, login: &Login) {
        let now = now(world, request.process);
        let cache = self.cache(world, request.process);
        let identity = match &request.token {
            Token::Simple(text) => SimpleToken::decode(text)
                .and_then(|token| cache.admit::<Checksum>(text.clone(), &token, login, now)),
            Token::Jwt(it) => has_same_password(it, login).then(|| it.clone()),
        };
        self.on_verified(world, request, identity);
    }

    fn on_verified(&mut self, world: &mut World, mut request: Presented, by: Option<Requester>) {
        let Presented { process, number, floor, .. } = request;
        let server = process.id;
        let now = now(world, process);
        let user = by.as_ref().map(|it| it.user.clone());
        world.trace_server(server, "token", by.is_some().into(), || {
            format!("{} is {}", plain(&number), plain(&by))
        });
        world.report(&TokenReport::Verified { server, number, floor, now, user });
        if world.stage != Stage::Faults {
            return;
        }
        let Some((by, number)) = by.zip(number) else { return };
        let is_sent = match &mut request.attempts {
            Some(attempts) => attempts.retry_as(by.clone()),
            // On an up-to-date server, most requests end here to save time.
            None => floor < world.ledger.end() || self.prng.chance(1, 4),
        };
        if !is_sent {
            return;
        }
        let by = request.attempts.get_or_insert_with(|| Attempts::new(by)).requester();
        let on_end = move |it: &mut Self, world: &mut World, reply: Option<Reply>| match reply
            .map(|reply| (reply.outcome, reply.index))
        {
            Some((Outcome::Done(Ok(_)) | Outcome::Answered(Ok(_)), index)) => {
                world.report(&TokenReport::Served { number, index });
            }
            Some((Outcome::Done(Err(error)) | Outcome::Answered(Err(error)), _))
                if request.attempts.as_ref().is_some_and(|it| it.may_retry(&error)) =>
            {
                it.verify(world, request);
            }
            _ => {}
        };
        if self.prng.chance(1, 4) {
            process.propose(world, (Request::Put(put(KEY, "")), by), on_end);
        } else {
            let range = RangeRequest { key: KEY.into(), ..RangeRequest::default() };
            process.read(world, (Query::Range(range), by), true, on_end);
        }
    }

    /// Sends the usage frames over the links that are open.
    fn broadcast(&mut self, world: &mut World, from: Process) {
        if world.stage > Stage::Faults || from.replica(world).is_none() {
            return;
        }
        let sent = now(world, from).instant;
        let cache = self.cache(world, from);
        let frames = cache.usage_frames(sent);
        let interval = cache.broadcast_interval();
        world.later(interval, move |it: &mut Self, world| it.broadcast(world, from));
        for id in world.server_ids().into_iter().filter(|id| *id != from.id) {
            if !world.network.is_open(Endpoint::Server(from.id), Endpoint::Server(id)) {
                continue;
            }
            let Some(to) = Process::of(world, id) else { continue };
            let received = now(world, to).instant;
            let cache = self.cache(world, to);
            for frame in frames.iter().filter(|frame| is_usage_frame(frame)) {
                cache.on_frame(frame.clone(), received).expect("the frame is intact");
            }
            world.report(&TokenReport::Shared { from: (from.id, sent), to: (id, received) });
        }
    }
}
