//! A live run, its pacing, and the JSON commands that control it.
//!
//! `clock` is the host's monotonic time, from any fixed origin.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kvraft_base::MemberId;
use kvraft_history::Action;
use kvraft_trace::{convert::log_of_run, run::Run, shiviz};
use serde_json::{Value, json};

use super::{exercise::Exercise, targets::absent_server};
use crate::{
    plan::{Fault, Intent, Plan, WORD_SIZE_BYTES_MAX},
    run::{Ending, Live},
};

/// Maximum number of events to simulate between two checks for commands.
const TURN_EVENT_COUNT_MAX: u64 = 2_000;

/// Minimum and maximum speed, in virtual seconds per second.
const SPEEDS: (f64, f64) = (0.000_01, 100.0);

/// The virtual time that an automatic start simulates at once, so that the page is not empty.
const HEAD_START: Duration = Duration::from_secs(3);

/// The simulation that one page controls.
pub struct Session {
    live: Live,
    /// Set once the page has replaced the run with an exercise.
    exercise: Option<Exercise>,
    /// The shell command that the page shows as the origin of the run.
    origin: String,
    /// Virtual seconds per second.
    speed: f64,
    /// The clock and the virtual time at which the run was resumed. `None` while paused.
    running: Option<(Duration, Duration)>,
    /// Whether the simulation starts running when the page sends its next command.
    auto_start: bool,
}

/// The messages for the page, in the order in which they must be sent.
#[non_exhaustive]
pub struct Response {
    /// A JSON object.
    pub status: String,
    /// The encoded recording of the run so far, unless the status contains a file.
    pub run: Option<Vec<u8>>,
}

/// The form in which a response contains the run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    Recording,
    Plan,
    ShiViz,
}

impl Session {
    /// Creates a paused session. With `auto_start`, the first command starts it.
    #[must_use]
    pub fn new(mut live: Live, origin: String, auto_start: bool) -> Self {
        if auto_start {
            live.run_until(HEAD_START, u64::MAX);
        }
        Self { live, exercise: None, origin, speed: 1.0, running: None, auto_start }
    }

    /// Whether virtual time advances, so that the host must keep supplying the time.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Simulates up to the virtual time that is due at the current speed. Stops early after a
    /// bounded number of events. In that case, later pacing is measured from the time reached, so
    /// the simulation does not try to catch up.
    pub fn advance(&mut self, clock: Duration) {
        let Some((since, from)) = self.running else { return };
        let until = from + clock.saturating_sub(since).mul_f64(self.speed);
        if !self.live.run_until(until, TURN_EVENT_COUNT_MAX) {
            self.start(clock);
        }
        if self.live.ending().is_some() {
            self.running = None;
        }
    }

    /// Executes a command. The status reports an invalid one under `error`.
    pub fn execute(&mut self, command: &str, clock: Duration) -> Response {
        let (format, error) = match self.apply(command, clock) {
            Ok(format) => (format, None),
            Err(error) => (Format::Recording, Some(error)),
        };
        let ending = self.live.ending().map(|ending| match ending {
            Ending::Clean => "the run is over, and no rule was broken".to_owned(),
            Ending::Broken(violation) => violation.to_string(),
            Ending::Long => {
                "the run has reached the maximum length that the page can show".to_owned()
            }
        });
        let shiviz_log = || shiviz::write_log(&log_of_run(&self.recorded()));
        let own_clients = self.live.own_clients();
        let homes = own_clients.iter().map(|own| (format!("client{}", own.id), own.home.0));
        let status = json!({
            "now": u64::try_from(self.live.now().as_nanos()).unwrap_or(u64::MAX),
            "running": self.is_running() || self.auto_start,
            "speed": self.speed,
            "ending": ending,
            "error": error,
            "done": self.live.done().iter().map(ToString::to_string).collect::<Vec<_>>(),
            "requests": Plan::new(own_clients.to_vec(), Vec::new()).to_string(),
            "homes": homes.collect::<BTreeMap<_, _>>(),
            "plan": (format == Format::Plan).then(|| self.live.scenario_so_far().to_string()),
            "shiviz": (format == Format::ShiViz).then(shiviz_log),
        });
        let run = (format == Format::Recording).then(|| self.recorded().encode_quickly());
        Response { status: status.to_string(), run }
    }

    /// The recording of the run so far.
    #[must_use]
    pub fn recorded(&self) -> Run {
        let mut run = self.live.recorded();
        // The command does not repeat the user's interventions. Only a saved plan does.
        if self.live.done().is_empty() && self.live.own_clients().is_empty() {
            run.command.clone_from(&self.origin);
        }
        run.version = format!("kvraft {}", env!("CARGO_PKG_VERSION"));
        run
    }

    fn start(&mut self, clock: Duration) {
        self.running = Some((clock, self.live.now()));
    }

    fn apply(&mut self, text: &str, clock: Duration) -> Result<Format, String> {
        let command: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let time = || {
            let nanos = command["at"].as_u64().ok_or("the command needs a time in `at`")?;
            Ok::<_, String>(Duration::from_nanos(nanos))
        };
        if std::mem::take(&mut self.auto_start) {
            self.start(clock);
        }
        match command["do"].as_str().unwrap_or_default() {
            "look" => {}
            "run" => self.start(clock),
            "pause" => self.running = None,
            "speed" => {
                let speed = command["speed"].as_f64().ok_or("`speed` must be a number")?;
                self.speed = speed.clamp(SPEEDS.0, SPEEDS.1);
                if self.is_running() {
                    self.start(clock);
                }
            }
            "step" => {
                self.running = None;
                self.live.step();
            }
            "until" => {
                self.running = None;
                self.live.run_until(time()?, u64::MAX);
            }
            "fault" => {
                let text = command["text"].as_str().ok_or("the command needs a fault in `text`")?;
                self.inject(text.parse()?)?;
            }
            "request" => self.request(&command)?,
            "exercise" => {
                self.running = None;
                let (exercise, live) = Exercise::play(&self.live.scenario(), &command)?;
                self.exercise = Some(exercise);
                self.live = live;
            }
            "back" => {
                self.running = None;
                match &mut self.exercise {
                    Some(exercise) => self.live = exercise.replay(&self.live, time()?)?,
                    None => self.live.go_back(time()?)?,
                }
            }
            "plan" => return Ok(Format::Plan),
            "shiviz" => return Ok(Format::ShiViz),
            other => return Err(format!("unknown command: {other}")),
        }
        Ok(Format::Recording)
    }

    fn inject(&mut self, fault: Fault) -> Result<(), String> {
        if let Some(absent) = absent_server(&self.live.scenario(), &fault) {
            return Err(absent);
        }
        self.live.inject(fault)?;
        // Show the fault immediately. It follows all events of the current instant.
        let injected_at = self.live.now();
        while self.live.now() == injected_at && self.live.ending().is_none() {
            self.live.step();
        }
        // The injection replays the run. Catching up on that time would skip the effects.
        self.auto_start = self.running.take().is_some();
        Ok(())
    }

    /// Sends a put of `key` and `value` to `server`, or a get if the command has no value.
    fn request(&mut self, command: &Value) -> Result<(), String> {
        let server = command["server"].as_u64().ok_or("`server` must be a number")?;
        let key = plan_word("key", command["key"].as_str().unwrap_or_default())?;
        if key.windows(2).any(|pair| pair == b"..") {
            return Err("a key in a simulation cannot contain `..`".to_owned());
        }
        let intent = match command["value"].as_str() {
            Some(value) => Intent::One(Action::Put { key, value: plan_word("value", value)? }),
            None => Intent::get(key),
        };
        self.live.request(MemberId(server), intent)?;
        // The request replays the run, as a fault does.
        self.auto_start = self.running.take().is_some();
        Ok(())
    }
}

/// Checks that a saved plan can contain `text` as one word.
fn plan_word(name: &str, text: &str) -> Result<Bytes, String> {
    if text.is_empty() {
        return Err(format!("enter a {name}"));
    }
    if text.len() > WORD_SIZE_BYTES_MAX {
        return Err(format!("a {name} in a simulation has at most {WORD_SIZE_BYTES_MAX} bytes"));
    }
    if text.contains(|letter: char| letter.is_whitespace() || letter == '#') {
        return Err(format!("a {name} in a simulation cannot contain spaces or `#`"));
    }
    Ok(Bytes::copy_from_slice(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::live::calm_scenario;

    #[test]
    fn fault_takes_effect_although_earlier_events_are_pending() {
        let mut session =
            Session::new(Live::new(calm_scenario(7, 3)).unwrap(), String::new(), false);
        for text in ["crash 1", "restart 1", "pause 2", "resume 2", "partition split 3"] {
            let before = session.live.now();
            let command = json!({ "do": "fault", "text": text }).to_string();
            assert!(session.apply(&command, Duration::ZERO).is_ok());
            assert!(session.live.now() > before, "{text}");
        }
    }
}
