//! The thread that owns a live run and executes the page's commands.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use kvraft_sim::{Ending, Fault, Live, Scenario};
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::testing::sim::plan_files::absent_server;

/// Interval at which a running simulation checks for commands.
const TURN: Duration = Duration::from_millis(10);

/// Maximum number of events to simulate between two checks for commands.
const TURN_EVENT_COUNT_MAX: u64 = 2_000;

/// Minimum and maximum speed, in virtual seconds per second.
const SPEEDS: (f64, f64) = (0.000_01, 100.0);

/// A handle to a live run.
#[derive(Clone)]
pub(super) struct Session {
    commands: Sender<Request>,
}

pub(super) struct CommandResponse {
    pub(super) status: Value,
    /// The encoded recording of the run so far, if the command requires it.
    pub(super) run: Option<Vec<u8>>,
}

enum Request {
    Command(String, oneshot::Sender<CommandResponse>),
    Page(oneshot::Sender<String>),
}

impl Session {
    /// Creates a paused simulation. If `auto_start` is set, it starts running when the page sends
    /// its first command.
    ///
    /// # Errors
    /// Returns a message if the scenario cannot be run.
    pub(super) fn start(
        scenario: Scenario,
        replay: String,
        auto_start: bool,
    ) -> Result<Self, String> {
        let (commands, requests) = channel();
        let (ready, is_ready) = channel();
        // Create the simulation inside the new thread, so that it never moves between threads.
        std::thread::spawn(move || match Live::new(scenario) {
            Ok(live) => {
                let _sent = ready.send(Ok(()));
                Runner { live, replay, speed: 1.0, running: None, auto_start }.work(&requests);
            }
            Err(error) => drop(ready.send(Err(error))),
        });
        is_ready.recv().map_err(|_| "the simulation thread failed to start".to_owned())??;
        Ok(Self { commands })
    }

    /// Sends a command. Returns `None` if the run's thread has exited.
    pub(super) async fn ask(&self, command: String) -> Option<CommandResponse> {
        let (answer, response) = oneshot::channel();
        self.commands.send(Request::Command(command, answer)).ok()?;
        response.await.ok()
    }

    /// Renders the page for the run's current state.
    pub(super) async fn page(&self) -> Option<String> {
        let (answer, response) = oneshot::channel();
        self.commands.send(Request::Page(answer)).ok()?;
        response.await.ok()
    }
}

struct Runner {
    live: Live,
    replay: String,
    /// Virtual seconds per second.
    speed: f64,
    /// The real and virtual time at which the run was resumed. `None` while paused.
    running: Option<(Instant, Duration)>,
    /// Whether the simulation starts running when the page sends its next command.
    auto_start: bool,
}

impl Runner {
    fn work(mut self, requests: &Receiver<Request>) {
        loop {
            let next = if self.running.is_some() {
                requests.recv_timeout(TURN)
            } else {
                requests.recv().map_err(|_| RecvTimeoutError::Disconnected)
            };
            match next {
                Ok(Request::Command(text, answer)) => {
                    let result = self.execute(&text);
                    // Ignore send errors: the page may have been closed.
                    let _sent = answer.send(self.answer(result));
                }
                Ok(Request::Page(answer)) => {
                    let _sent = answer.send(kvraft_trace::run::live_page(&self.recorded()));
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.advance();
        }
    }

    /// Simulates up to the virtual time that is due at the current speed. Stops early after
    /// `TURN_EVENT_COUNT_MAX` events. In that case, later pacing is measured from the time reached,
    /// so the simulation does not try to catch up.
    fn advance(&mut self) {
        let Some((since, from)) = self.running else { return };
        let until = from + since.elapsed().mul_f64(self.speed);
        if !self.live.run_until(until, TURN_EVENT_COUNT_MAX) {
            self.start();
        }
        if self.live.ending().is_some() {
            self.running = None;
        }
    }

    fn start(&mut self) {
        self.running = Some((Instant::now(), self.live.now()));
    }

    /// Executes a command. Returns true if the response should include the recording of the run so
    /// far.
    fn execute(&mut self, text: &str) -> Result<bool, String> {
        let command: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let time = || {
            let nanos = command["at"].as_u64().ok_or("the command needs a time in `at`")?;
            Ok::<_, String>(Duration::from_nanos(nanos))
        };
        if std::mem::take(&mut self.auto_start) {
            self.start();
        }
        match command["do"].as_str().unwrap_or_default() {
            "look" => {}
            "run" => self.start(),
            "pause" => self.running = None,
            "speed" => {
                let speed = command["speed"].as_f64().ok_or("`speed` must be a number")?;
                self.speed = speed.clamp(SPEEDS.0, SPEEDS.1);
                if self.running.is_some() {
                    self.start();
                }
            }
            "step" => {
                self.running = None;
                self.live.step();
            }
            "until" => {
                self.running = None;
                let _reached = self.live.run_until(time()?, u64::MAX);
            }
            "fault" => {
                let text = command["text"].as_str().ok_or("the command needs a fault in `text`")?;
                let fault = text.parse::<Fault>()?;
                if let Some(absent) = absent_server(&self.live.scenario(), &fault) {
                    return Err(absent);
                }
                self.live.inject(fault)?;
                // Step once, so that the fault is visible immediately.
                self.live.step();
                if self.running.is_some() {
                    self.start();
                }
            }
            "back" => {
                self.running = None;
                self.live.go_back(time()?)?;
            }
            "plan" => return Ok(false),
            other => return Err(format!("unknown command: {other}")),
        }
        Ok(true)
    }

    fn answer(&self, result: Result<bool, String>) -> CommandResponse {
        let (is_shown, error) = match result {
            Ok(is_shown) => (is_shown, None),
            Err(error) => (true, Some(error)),
        };
        let ending = self.live.ending().map(|ending| match ending {
            Ending::Clean => "the run is over, and no rule was broken".to_owned(),
            Ending::Broken(violation) => violation.to_string(),
            Ending::Long => {
                "the run has reached the maximum length that the page can show".to_owned()
            }
        });
        let status = json!({
            "now": u64::try_from(self.live.now().as_nanos()).unwrap_or(u64::MAX),
            "running": self.running.is_some(),
            "speed": self.speed,
            "ending": ending,
            "error": error,
            "done": self.live.done().iter().map(ToString::to_string).collect::<Vec<_>>(),
            "plan": (!is_shown).then(|| self.live.scenario().to_string()),
        });
        CommandResponse { status, run: is_shown.then(|| self.recorded().encode_quickly()) }
    }

    fn recorded(&self) -> kvraft_trace::run::Run {
        let mut run = self.live.recorded();
        run.command = format!("{} --ui", self.replay);
        run.version = format!("kvraft {}", env!("CARGO_PKG_VERSION"));
        run
    }
}
