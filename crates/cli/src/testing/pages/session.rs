//! The thread that owns a live run and executes the page's commands.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use kvraft_sim::live::{Response, Session};
use tokio::sync::oneshot;

/// Interval at which a running simulation checks for commands.
const TURN: Duration = Duration::from_millis(10);

/// A handle to a live run.
#[derive(Clone)]
pub(crate) struct SessionThread {
    commands: Sender<Request>,
}

enum Request {
    Command(String, oneshot::Sender<Response>),
    Page(oneshot::Sender<String>),
}

impl SessionThread {
    /// Calls `open` in a new thread, which exits when the last handle is dropped.
    ///
    /// # Errors
    /// Returns a message if `open` fails or the thread cannot be started.
    pub(crate) async fn start(
        open: impl FnOnce() -> Result<Session, String> + Send + 'static,
    ) -> Result<Self, String> {
        let (commands, requests) = channel();
        let (ready, is_ready) = oneshot::channel();
        // Create the simulation inside the new thread, so that it never moves between threads.
        let thread = std::thread::Builder::new().spawn(move || match open() {
            Ok(session) => {
                let _sent = ready.send(Ok(()));
                serve(session, &requests);
            }
            Err(error) => drop(ready.send(Err(error))),
        });
        thread.map_err(|error| format!("cannot start the simulation thread: {error}"))?;
        is_ready.await.map_err(|_| "the simulation thread failed to start".to_owned())??;
        Ok(Self { commands })
    }

    /// Sends a command. Returns `None` if the run's thread has exited.
    pub(crate) async fn ask(&self, command: String) -> Option<Response> {
        let (answer, response) = oneshot::channel();
        self.commands.send(Request::Command(command, answer)).ok()?;
        response.await.ok()
    }

    /// Renders the page for the run's current state.
    pub(crate) async fn page(&self) -> Option<String> {
        let (answer, response) = oneshot::channel();
        self.commands.send(Request::Page(answer)).ok()?;
        response.await.ok()
    }
}

fn serve(mut session: Session, requests: &Receiver<Request>) {
    let started = Instant::now();
    loop {
        let next = if session.is_running() {
            requests.recv_timeout(TURN)
        } else {
            requests.recv().map_err(|_| RecvTimeoutError::Disconnected)
        };
        match next {
            Ok(Request::Command(text, answer)) => {
                // Ignore send errors: the page may have been closed.
                let _sent = answer.send(session.execute(&text, started.elapsed()));
            }
            Ok(Request::Page(answer)) => {
                let _sent = answer.send(kvraft_trace::run::live_page(&session.recorded()));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        session.advance(started.elapsed());
    }
}
