//! Carries out the [`Redirector`]'s decisions: waits for their time or for this server's recovery,
//! and asks clients to reconnect.
//!
//! [`Redirector`]: kvraft_replica::policy::redirect::Redirector

use std::{sync::Arc, time::Duration};

use kvraft_base::{Address, Instant};
use kvraft_replica::{
    Unavailability,
    policy::{
        PermissionGate,
        redirect::{Attempt, CallId, Client, Decision, HOLD_MIN, Reason, Redirect, Stream},
    },
};
use tonic::{Status, codegen::http::HeaderMap};

use super::{
    Service, errors,
    metadata::{client_of, is_lasting_keep_alive, needs_leader, new_go_stream, timeout_of},
    streams::{KEEP_ALIVE_PATH, WATCH_PATH},
};
use crate::runtime::{
    client_memory::Account,
    redirects::{AUDIT_REPORT_INTERVAL, refuses_connections},
};

impl Service {
    /// Identifies a call that has arrived `age` ago. `message` is `None` for a stream of requests.
    pub(crate) fn call_id(
        &self,
        (path, headers): (&str, &HeaderMap),
        message: Option<&[u8]>,
        age: Duration,
    ) -> CallId {
        let account = self.account();
        let now = self.0.driver.now();
        let deadline =
            timeout_of(headers).map_or(Instant::NEVER, |time| now + time.saturating_sub(age));
        let Some(message) = message else {
            return CallId::of_stream(account.connection, path, deadline);
        };
        // A new connection has another port.
        let host = Address::new(&account.address).host_and_port().map_or("", |(host, _)| host);
        CallId::of_request(host, path, message, deadline)
    }

    pub(crate) async fn decide_redirect(
        &self,
        (path, headers): (&str, &HeaderMap),
        attempt: Attempt,
    ) -> Decision {
        let now = self.0.driver.now();
        let redirects = &self.0.edge.redirects;
        // No member would accept the request, so its client must learn the cause.
        if attempt.reason == Reason::AuditBlocked
            && !redirects.can_another_audit(now, &self.published_status())
        {
            return Decision::Fail(now);
        }
        let decision = redirects.redirector.lock().decide(now, attempt, self.0.request_timeout);
        match decision {
            Decision::Redirect(redirect) => {
                let account = self.account();
                let search = &account.keep_alive_search;
                let at = if attempt.client == Client::Go && path == KEEP_ALIVE_PATH {
                    search.lock().on_redirect(now, redirect.at, is_lasting_keep_alive(headers))
                } else {
                    redirect.at.max(search.lock().redirect_at_min(now))
                };
                let redirect = Redirect { at, ..redirect };
                Decision::Redirect(self.request_reconnect_if_returning(&account, redirect).await)
            }
            Decision::Fail(_) => decision,
        }
    }

    /// Makes a client that may know only one address open a new connection to it. Its call is
    /// then held only until the `GOAWAY` has been sent.
    async fn request_reconnect_if_returning(
        &self,
        account: &Account,
        redirect: Redirect,
    ) -> Redirect {
        let now = self.0.driver.now();
        let redirects = &self.0.edge.redirects;
        let is_admitted = redirect.keeps_returning
            && !account.reconnect.is_cancelled()
            && redirects.may_others_serve(now, &self.published_status())
            && redirects.redirector.lock().admit_reconnect(now, account.opened_at.elapsed());
        if !is_admitted {
            return redirect;
        }
        // Unreachable peers may still form a quorum. If the load balancer refuses connections, no
        // member is ready, so reconnecting would not help the client.
        if let Some(address) = &self.0.load_balancer
            && refuses_connections(address).await
        {
            return redirect;
        }
        account.reconnect.cancel();
        Redirect { at: redirect.at.min(self.0.driver.now() + HOLD_MIN), ..redirect }
    }

    /// Waits until `reason` may have passed, but not beyond `until` or the server's shutdown.
    /// Returns whether the call should be served again.
    pub(crate) async fn wait_for_recovery(&self, reason: Reason, until: Instant) -> bool {
        let recovery = async {
            // The published state can lag behind the rejection.
            tokio::time::sleep(HOLD_MIN).await;
            match reason {
                Reason::Stopping => std::future::pending().await,
                Reason::AuditBlocked => {
                    let mut state = self.0.edge.redirects.is_audit_redirecting.subscribe();
                    drop(state.wait_for(|is_redirecting| !is_redirecting).await);
                }
                Reason::NoLeader | Reason::Stalled | Reason::DiskFull | Reason::NoState => {
                    self.status_cache().wait_until_available().await;
                    self.gate().wait_for(PermissionGate::is_ready).await;
                }
            }
        };
        until > self.0.driver.now()
            && tokio::select! {
                () = recovery => true,
                () = self.0.driver.sleep_until(until) => false,
                () = self.0.stopping.cancelled() => false,
            }
    }

    /// Whether a new stream gets a [`RefusedStream`]. Call this once for each stream.
    pub(crate) fn decide_stream_refusal(&self, path: &str, headers: &HeaderMap) -> bool {
        let Some(stream) = new_go_stream(path, headers) else { return false };
        let cause = self.status_cache().unavailability();
        self.account().stream_refusals.lock().on_new_stream(stream, cause)
    }

    /// Records that a call gets "no leader" at once. Returns the time to hold that error.
    pub(crate) fn hold_rejection(
        &self,
        account: &Account,
        path: &str,
        headers: &HeaderMap,
    ) -> Option<Duration> {
        // A client with a password logs in before each stream, with that stream's metadata.
        let is_attempt = matches!(path, KEEP_ALIVE_PATH | "/etcdserverpb.Auth/Authenticate");
        if !is_attempt || client_of(headers) != Client::Go {
            return None;
        }
        account.keep_alive_search.lock().on_rejection(self.0.driver.now())
    }

    /// Keeps the peers and the readiness checks informed of the audit log, if there is one.
    pub(crate) async fn report_audit(self) {
        let edge = &self.0.edge;
        let Some(log) = edge.audit.get() else { return };
        loop {
            tokio::time::sleep(AUDIT_REPORT_INTERVAL).await;
            if let Some(peers) = edge.peers.get() {
                edge.redirects.report_audit(
                    self.0.driver.now(),
                    log,
                    &self.published_status(),
                    peers,
                );
            }
        }
    }
}

/// As an extension of an HTTP response, replaces it with HTTP/2's `REFUSED_STREAM`. gRPC then opens
/// the stream on its next endpoint, without the knowledge of etcd's client.
#[derive(Clone, Copy)]
pub(crate) struct RefusedStream;

/// An open stream of etcd's Go client.
#[derive(Clone)]
pub(super) struct StreamRedirect {
    service: Service,
    account: Arc<Account>,
    kind: Stream,
    call: CallId,
    opened_at: Instant,
    needs_leader: bool,
}

impl StreamRedirect {
    /// Returns `None` for any other client.
    pub(super) fn new(service: &Service, kind: Stream, headers: &HeaderMap) -> Option<Self> {
        let path = match kind {
            Stream::Watch => WATCH_PATH,
            Stream::KeepAlive => KEEP_ALIVE_PATH,
        };
        (client_of(headers) == Client::Go).then(|| Self {
            service: service.clone(),
            account: service.account(),
            kind,
            call: service.call_id((path, headers), None, Duration::ZERO),
            opened_at: service.0.driver.now(),
            needs_leader: needs_leader(headers),
        })
    }

    /// Returns the error that redirects a new watch stream before it has a watcher.
    pub(super) async fn redirect_new_watch(&self) -> Option<Status> {
        let cause = self.cause()?;
        let Self { service, account, .. } = self;
        let now = service.0.driver.now();
        let redirects = &service.0.edge.redirects;
        redirects.redirector.lock().extend_history(now, self.call);
        let may_others_serve = redirects.may_others_serve(now, &service.published_status());
        let redirect = account.watch_search.lock().on_new_stream(now, may_others_serve)?;
        service.request_reconnect_if_returning(account, redirect).await;
        Some(stream_error(cause))
    }

    /// The current reason to redirect the stream.
    pub(super) fn cause(&self) -> Option<Unavailability> {
        self.service.status_cache().unavailability().filter(|cause| self.applies(*cause))
    }

    fn applies(&self, cause: Unavailability) -> bool {
        self.kind.is_redirected(cause, self.needs_leader)
    }

    /// Waits until this server cannot serve the stream, and has held it for long enough.
    pub(super) async fn due(self) -> Unavailability {
        let Service(state) = &self.service;
        loop {
            self.service.status_cache().wait_until_unavailable(|cause| self.applies(cause)).await;
            let redirector = &state.edge.redirects.redirector;
            let now = state.driver.now();
            let redirect = redirector.lock().redirect(now, self.call, state.request_timeout);
            let redirect =
                self.service.request_reconnect_if_returning(&self.account, redirect).await;
            let earliest = self.opened_at + self.kind.redirect_age_min();
            let until = redirect.at.min(now + self.kind.hold_max()).max(earliest);
            tokio::select! {
                () = state.driver.sleep_until(until) => {}
                () = self.service.status_cache().wait_until_available() => {}
            }
            if let Some(cause) = self.cause() {
                return cause;
            }
        }
    }
}

/// The error that ends a redirected stream.
pub(super) fn stream_error(cause: Unavailability) -> Status {
    match cause {
        Unavailability::Stalled(stall) => errors::stalled(stall),
        Unavailability::CutOff => errors::interrupted(),
    }
}
