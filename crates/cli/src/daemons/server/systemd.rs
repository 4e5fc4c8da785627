//! Reports a server's state to systemd, if that has started the process.

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kvraft_server::{Server, Severity, log_unfiltered};
use sd_notify::NotifyState;

pub(super) fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        log_unfiltered(Severity::Warning, &format!("cannot notify systemd: {error}"));
    }
}

/// Keeps systemd from ending a start that takes long, such as the adoption of a large database.
pub(super) async fn extend_start_timeout() -> Infallible {
    loop {
        notify(NotifyState::ExtendTimeoutUsec(60_000_000));
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
}

/// Reports readiness once the peers accept `server`, so that a rolling restart stops at a broken
/// member.
pub(super) fn notify_when_ready(server: &Server) -> impl Future<Output = Infallible> + use<> {
    let has_status = Arc::new(AtomicBool::new(false));
    let sets_status = Arc::clone(&has_status);
    let accepted = server.wait_until_accepted(move |reason| {
        sets_status.store(true, Ordering::Relaxed);
        // A line break would start another notification.
        let reason = reason.replace('\n', " ");
        notify(NotifyState::Status(&format!("not ready: a peer handshake fails: {reason}")));
    });
    async move {
        let extend = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            extend_start_timeout().await
        };
        tokio::select! {
            () = accepted => {}
            never = extend => match never {},
        }
        notify(NotifyState::Ready);
        if has_status.load(Ordering::Relaxed) {
            notify(NotifyState::Status(""));
        }
        std::future::pending().await
    }
}
