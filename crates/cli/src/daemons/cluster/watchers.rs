//! Monitors a local cluster as a client: the first leader, manual restarts, later exits, and
//! membership.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kvraft_client::{Client, EndpointId, Error};
use tokio::{
    net::TcpStream,
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

use super::{Member, screen::Screen};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);

/// Interval between membership polls. A removed server exits after one second, and a poll must see
/// the removal first, or the exit is reported as a failure.
const MEMBERS_INTERVAL: Duration = Duration::from_millis(400);

/// The monitoring tasks, which end when this is dropped.
#[derive(Debug)]
pub(super) struct Watchers {
    screen: Screen,
    ready: Arc<AtomicBool>,
    /// The most recently reported member ids.
    members: watch::Receiver<BTreeSet<u64>>,
    tasks: JoinSet<()>,
    /// The tasks that watch for manual restarts, by server.
    restarts: BTreeMap<u64, AbortHandle>,
}

impl Watchers {
    /// Starts polling for the membership and the first leader. `reminder` is printed after the
    /// readiness message, below the servers' startup logs.
    pub(super) fn new(members: &[Member], screen: Screen, reminder: Option<String>) -> Self {
        let ready = Arc::new(AtomicBool::new(false));
        let endpoints = members.iter().map(|member| member.listen_addresses()[0].to_string());
        let builder = Client::builder().endpoints(endpoints).request_timeout(ANSWER_TIME_MAX);
        let first = members.iter().map(|member| member.number).collect();
        let (sender, members) = watch::channel(first);
        let mut tasks = JoinSet::new();
        if let Ok(client) = builder.build() {
            tasks.spawn(follow_members(client.clone(), sender));
            let reported = report_first_leader(client, Arc::clone(&ready), screen);
            tasks.spawn(async move {
                reported.await;
                reminder.inspect(|text| screen.print(text));
            });
        }
        Self { screen, ready, members, tasks, restarts: BTreeMap::new() }
    }

    /// Whether a leader has been seen.
    pub(super) fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Relaxed)
    }

    /// Waits for a membership change and returns the new member ids.
    pub(super) async fn members(&mut self) -> BTreeSet<u64> {
        if self.members.changed().await.is_err() {
            // The polling task has ended, so no further change will be reported: wait forever.
            std::future::pending::<()>().await;
        }
        self.members.borrow_and_update().clone()
    }

    /// Starts watching for a manual restart of this server.
    pub(super) fn watch_for_restart(&mut self, member: Member) {
        self.stop_watching(member.number);
        self.restarts.insert(member.number, self.tasks.spawn(report_restarts(member, self.screen)));
    }

    /// Stops watching for a manual restart of this server.
    pub(super) fn stop_watching(&mut self, number: u64) {
        self.restarts.remove(&number).inspect(|task| task.abort());
    }
}

/// Polls the member list, and sends the member ids to `sender` whenever they change.
async fn follow_members(client: Client, sender: watch::Sender<BTreeSet<u64>>) {
    loop {
        // Ignore errors. If the request failed for lack of a quorum, the membership cannot change
        // either.
        if let Ok(list) = client.member_list().await {
            let ids: BTreeSet<u64> = list.members.iter().map(|member| member.id).collect();
            sender.send_if_modified(|known| std::mem::replace(known, ids.clone()) != ids);
        }
        sleep(MEMBERS_INTERVAL).await;
    }
}

async fn report_first_leader(client: Client, ready: Arc<AtomicBool>, screen: Screen) {
    loop {
        for (endpoint, _) in client.endpoints() {
            if let Some(text) = ready_text(&client, endpoint).await {
                ready.store(true, Ordering::Relaxed);
                screen.print(&text);
                return;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the readiness message if this server knows a leader.
async fn ready_text(client: &Client, endpoint: EndpointId) -> Option<String> {
    match client.status(endpoint).await.map(|status| status.leader) {
        Ok(leader) => (leader != 0).then(|| format!("ready: server-{leader} leads")),
        // With authentication enabled, a status request needs a login. Request the auth status
        // instead, which needs no login and succeeds only if there is a leader.
        Err(Error::Refused { .. }) => {
            client.auth().status().await.is_ok().then(|| "ready".to_owned())
        }
        Err(_) => None,
    }
}

async fn report_restarts(member: Member, screen: Screen) {
    let number = member.number;
    let [address, _] = member.listen_addresses();
    loop {
        wait_until(address, true).await;
        let holder = std::fs::read_to_string(member.files.data.join(kvraft_server::LOCK_FILE));
        let pid = holder.ok().and_then(|text| text.trim().parse::<u32>().ok());
        let pid = pid.map_or_else(String::new, |pid| format!(" (pid {pid})"));
        screen.print(&format!("server-{number} was restarted manually{pid}"));
        wait_until(address, false).await;
        screen.print(&format!("server-{number} stopped again"));
    }
}

/// Waits until the address accepts connections, or no longer does.
async fn wait_until(address: SocketAddr, accepts: bool) {
    loop {
        let connected = timeout(ANSWER_TIME_MAX, TcpStream::connect(address)).await;
        if matches!(connected, Ok(Ok(_))) == accepts {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
}
