//! Reports a server's state to systemd, if that has started the process.
//!
//! A start may take any time, because the server loads its data or waits for other members. The
//! server therefore keeps extending systemd's start timeout, which systemd does not cap. It stops
//! once its peers have rejected it for [`REJECTION_TIME_MAX`], so that `systemctl restart` fails.
//! The server does not exit for that: the unit decides when to stop it, and whether to try again.
//!
//! The crate `sd-notify` is not used, because it takes the name of an abstract socket for a path.

use std::{
    convert::Infallible,
    ffi::{OsStr, OsString},
    io,
    os::unix::net::{SocketAddr, UnixDatagram},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kvraft_server::{Server, Severity, log_unfiltered};
use tokio::{task::JoinSet, time::sleep};

/// The delay of the first extension. A quick start sends only `READY`, as etcd does.
const FIRST_EXTENSION_DELAY: Duration = Duration::from_secs(1);

const EXTENSION_INTERVAL: Duration = Duration::from_secs(10);

/// The time that each extension requests.
const EXTENSION: Duration = Duration::from_secs(60);

/// Outlasts temporary rejections, such as that of a moved server. With [`EXTENSION`],
/// it adds up to the `TimeoutStartSec` of `kvraft.service`.
const REJECTION_TIME_MAX: Duration = Duration::from_secs(120);

/// The recipient of notifications.
#[derive(Clone)]
struct Supervisor {
    socket: Option<OsString>,
}

impl Supervisor {
    fn from_environment() -> Self {
        Self { socket: std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) }
    }

    fn notify(&self, assignment: &str) {
        if let Some(socket) = &self.socket
            && let Err(error) = send(socket, &format!("{assignment}\n"))
        {
            log_unfiltered(Severity::Warning, &format!("cannot notify systemd: {error}"));
        }
    }
}

/// The start timeout of systemd.
struct StartTimeout {
    supervisor: Supervisor,
    /// The total time for which peers have rejected the server.
    rejected_time: Duration,
}

impl StartTimeout {
    fn new(supervisor: Supervisor) -> Self {
        Self { supervisor, rejected_time: Duration::ZERO }
    }

    async fn keep_extending(mut self, is_rejected: impl Fn() -> bool) -> Infallible {
        sleep(FIRST_EXTENSION_DELAY).await;
        loop {
            self.on_interval(is_rejected());
            sleep(EXTENSION_INTERVAL).await;
        }
    }

    fn on_interval(&mut self, is_rejected: bool) {
        if is_rejected {
            self.rejected_time += EXTENSION_INTERVAL;
        }
        if !is_rejected || self.rejected_time <= REJECTION_TIME_MAX {
            self.supervisor.notify(&format!("EXTEND_TIMEOUT_USEC={}", EXTENSION.as_micros()));
        }
    }
}

fn send(socket: &OsStr, message: &str) -> io::Result<()> {
    let address = match socket.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => {
            use std::os::linux::net::SocketAddrExt as _;
            SocketAddr::from_abstract_name(name)?
        }
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}

pub(super) fn notify_stopping() {
    Supervisor::from_environment().notify("STOPPING=1");
}

/// Keeps systemd from ending the start of a server, until the future is dropped.
pub(super) fn extend_start_timeout() -> impl Future<Output = Infallible> {
    // A task of its own, because the start blocks the caller's task during file operations.
    let mut task = JoinSet::new();
    let timeout = StartTimeout::new(Supervisor::from_environment());
    task.spawn(timeout.keep_extending(Server::is_start_rejected));
    async move {
        let _task = task;
        std::future::pending().await
    }
}

/// Reports readiness once the peers accept `server`, so that a rolling restart stops at a broken
/// member.
pub(super) fn notify_when_ready(server: &Server) -> impl Future<Output = Infallible> + use<> {
    let supervisor = Supervisor::from_environment();
    let was_rejected = Arc::new(AtomicBool::new(false));
    let accepted = server.wait_until_accepted({
        let supervisor = supervisor.clone();
        let was_rejected = Arc::clone(&was_rejected);
        move |reason| {
            was_rejected.store(true, Ordering::Relaxed);
            // A line break would start another assignment.
            let reason = reason.replace('\n', " ");
            supervisor.notify(&format!("STATUS=not ready: a peer handshake fails: {reason}"));
        }
    });
    async move {
        let timeout = StartTimeout::new(supervisor.clone());
        let is_rejected = || was_rejected.load(Ordering::Relaxed);
        tokio::select! {
            () = accepted => {}
            never = timeout.keep_extending(is_rejected) => match never {},
        }
        supervisor.notify("READY=1");
        if is_rejected() {
            supervisor.notify("STATUS=");
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests;
