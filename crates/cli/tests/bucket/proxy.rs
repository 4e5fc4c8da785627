//! An HTTP proxy in front of the store, which injects faults into single requests.

use std::{
    io::{self, Write as _},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread,
    time::Duration,
};

use kvraft_base::Prng;
use parking_lot::Mutex;

use crate::http::read_message;

const UNAVAILABLE: &[u8] =
    b"HTTP/1.1 503 Slow Down\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Unavailable,
    /// The request takes effect, and the response is 503.
    UnavailableAfterwards,
    LostResponse,
    TruncatedResponse,
    /// The connection closes, and the request arrives after later ones.
    Delayed,
}

pub(crate) const FAULTS: [Fault; 5] = [
    Fault::Unavailable,
    Fault::UnavailableAfterwards,
    Fault::LostResponse,
    Fault::TruncatedResponse,
    Fault::Delayed,
];

#[derive(Default)]
pub(crate) struct State {
    /// The share of requests with a fault.
    pub(crate) percent: u64,
    pub(crate) is_down: bool,
    pub(crate) injected: Vec<Fault>,
    /// The request line and headers of each request.
    pub(crate) heads: Vec<String>,
    requests: Vec<thread::JoinHandle<()>>,
}

pub(crate) struct Proxy {
    pub(crate) port: u16,
    pub(crate) state: Arc<Mutex<State>>,
}

impl Proxy {
    pub(crate) fn start(target: u16, mut prng: Prng) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self { port: listener.local_addr().unwrap().port(), state: Arc::default() };
        let state = Arc::clone(&proxy.state);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let shared = Arc::clone(&state);
                let mut state = state.lock();
                let fault = match state.is_down {
                    true => Some(Fault::Unavailable),
                    false => prng.chance(state.percent, 100).then(|| prng.one_of(&FAULTS)),
                };
                state.injected.extend(fault);
                state.requests.retain(|request| !request.is_finished());
                let request = move || drop(serve(client, target, fault, &shared));
                state.requests.push(thread::spawn(request));
            }
        });
        proxy
    }

    /// Waits until all requests so far have ended.
    pub(crate) fn drain(&self) {
        let requests = std::mem::take(&mut self.state.lock().requests);
        requests.into_iter().for_each(|request| request.join().unwrap());
    }
}

/// Serves one request, and closes the connection.
fn serve(
    mut client: TcpStream,
    target: u16,
    fault: Option<Fault>,
    state: &Mutex<State>,
) -> io::Result<()> {
    let (head, body) = read_message(&client, true)?;
    state.lock().heads.push(head.clone());
    let forward = || {
        let mut server = TcpStream::connect(("127.0.0.1", target))?;
        write!(server, "{}\r\nconnection: close\r\n\r\n", head.trim_end())?;
        // The server may respond and close before it has read the body.
        drop(server.write_all(&body));
        let (head, body) = read_message(&server, !head.starts_with("HEAD"))?;
        io::Result::Ok([head.as_bytes(), &body].concat())
    };
    match fault {
        None => client.write_all(&forward()?),
        Some(Fault::Unavailable) => client.write_all(UNAVAILABLE),
        Some(Fault::UnavailableAfterwards) => forward().and_then(|_| client.write_all(UNAVAILABLE)),
        Some(Fault::LostResponse) => forward().map(drop),
        Some(Fault::TruncatedResponse) => {
            forward().and_then(|it| client.write_all(&it[..it.len() / 2]))
        }
        Some(Fault::Delayed) => {
            drop(client);
            // Longer than the interval between two commits.
            thread::sleep(Duration::from_secs(3));
            forward().map(drop)
        }
    }
}
