//! Two mock name servers on the loopback interface of a run's network namespace. They resolve every
//! name to 127.0.0.1.

use std::{fs, path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use tokio::{net::UdpSocket, task::JoinSet, time::sleep};

use crate::table::NameFault;

const ADDRESSES: [&str; 2] = ["127.0.0.51", "127.0.0.52"];

/// Constants of RFC 1035, section 4.1.
const HEADER_SIZE_BYTES: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];
const SERVFAIL: u8 = 2;
/// A pointer to the question's name, type A, class IN, a TTL of 0, and the address.
const ANSWER: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1];

/// Replaces the resolver's files in a mount namespace that only the server sees.
const WRAPPER_SCRIPT: &str = r#"mount --bind "$0/resolv.conf" /etc/resolv.conf &&
mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf && exec "$@""#;

#[derive(Default)]
struct State {
    fault: Option<NameFault>,
    affected_query_count: u64,
}

pub(crate) struct NameServers {
    state: Arc<Mutex<State>>,
    _tasks: JoinSet<()>,
}

impl NameServers {
    pub(crate) async fn start() -> Result<Self> {
        let state = Arc::default();
        let mut tasks = JoinSet::new();
        for address in ADDRESSES {
            let socket = UdpSocket::bind((address, 53)).await;
            let socket = socket.with_context(|| format!("cannot listen on {address}:53"))?;
            tasks.spawn(serve(Arc::new(socket), address == ADDRESSES[0], Arc::clone(&state)));
        }
        Ok(Self { state, _tasks: tasks })
    }

    /// Writes the resolver's files to `directory`, and returns a wrapper command that uses them.
    pub(crate) fn wrapper(directory: &Path) -> Result<[String; 6]> {
        let servers = ADDRESSES.map(|address| format!("nameserver {address}\n"));
        fs::write(directory.join("resolv.conf"), servers.concat())?;
        fs::write(directory.join("nsswitch.conf"), "hosts: files dns\n")?;
        let directory = directory.display().to_string();
        Ok(["unshare", "--mount", "sh", "-c", WRAPPER_SCRIPT, &directory].map(str::to_owned))
    }

    pub(crate) fn set_fault(&self, fault: Option<NameFault>) {
        self.state.lock().fault = fault;
    }

    /// The number of queries that were delayed, ignored or rejected.
    pub(crate) fn affected_query_count(&self) -> u64 {
        self.state.lock().affected_query_count
    }
}

async fn serve(socket: Arc<UdpSocket>, is_first: bool, state: Arc<Mutex<State>>) {
    let mut query = [0; 1500];
    let mut responses = JoinSet::new();
    while let Ok((size, client)) = socket.recv_from(&mut query).await {
        let fault = state.lock().fault.filter(|fault| is_first || *fault != NameFault::Silent);
        state.lock().affected_query_count += u64::from(fault.is_some());
        let delay_ms = match fault {
            Some(NameFault::Silent) => continue,
            Some(NameFault::Slow(ms)) => ms,
            Some(NameFault::Failing) | None => 0,
        };
        let is_failing = fault == Some(NameFault::Failing);
        let Some(response) = respond(&query[..size], is_failing) else { continue };
        while responses.try_join_next().is_some() {}
        let socket = Arc::clone(&socket);
        responses.spawn(async move {
            sleep(Duration::from_millis(delay_ms)).await;
            socket.send_to(&response, client).await
        });
    }
}

/// Returns the response to a query, or `None` if the query is truncated.
fn respond(query: &[u8], is_failing: bool) -> Option<Vec<u8>> {
    let (header, rest) = query.split_at_checked(HEADER_SIZE_BYTES)?;
    // The name ends with a zero, and is followed by two bytes each of type and class.
    let name_size = rest.iter().position(|byte| *byte == 0)? + 1;
    let question = rest.get(..name_size + 4)?;
    let has_answer = !is_failing && question[name_size..].starts_with(&TYPE_A);
    // An authoritative response with recursion available, and the sizes of its four sections.
    let code = if is_failing { SERVFAIL } else { 0 };
    let fields = [0x85, 0x80 | code, 0, 1, 0, u8::from(has_answer), 0, 0, 0, 0];
    Some([&header[..2], &fields, question, if has_answer { &ANSWER } else { &[] }].concat())
}
