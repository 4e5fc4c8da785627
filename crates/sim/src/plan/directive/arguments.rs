//! The text form of the arguments that only directives have.

use std::time::Duration;

use kvraft_base::MemberId;
use kvraft_replica::{TransientState, VersionHold};

use super::{ApiRequest, syntax::Arguments};
use crate::{
    plan::{
        Target, Words,
        fault_text::{Written, written},
    },
    time::{parse_time, seconds},
    wording::plain,
};

/// The smallest disk on which a server can start.
const CAPACITY_BYTES_MIN: u64 = 4 << 20;

/// The longest pause of a `slow-reads` line.
pub(crate) const READ_PAUSE_MAX: Duration = Duration::from_millis(500);

/// A condition that lasts for the whole run. A `server` of `None` stands for all servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    SlowDisk { server: Option<MemberId>, factor: u64 },
    ThinLink { rate_bytes: u64 },
    SmallDisk { capacity_bytes: u64, server: Option<MemberId> },
}

impl Arguments for Condition {
    fn parse(words: &mut Words<'_>) -> Result<Self, String> {
        Ok(match words.next("condition")? {
            "slow-disk" => {
                let server = match words.next("server or all")? {
                    "all" => None,
                    word => {
                        let wrong = |_| format!("not a server or all: {word}");
                        Some(MemberId(word.parse().map_err(wrong)?))
                    }
                };
                Self::SlowDisk { server, factor: words.bounded("factor", 1_000)?.max(1) }
            }
            "thin-link" => Self::ThinLink { rate_bytes: words.positive("rate")? },
            "small-disk" => {
                let capacity_bytes = words.positive("size")?;
                if capacity_bytes < CAPACITY_BYTES_MIN {
                    return Err(format!("a disk has at least {CAPACITY_BYTES_MIN} bytes"));
                }
                let server = words.peek().map(|_| words.positive("server")).transpose()?;
                Self::SmallDisk { capacity_bytes, server: server.map(MemberId) }
            }
            word => return Err(format!("no such condition: {word}")),
        })
    }

    fn format(&self) -> Vec<String> {
        match *self {
            Self::SlowDisk { server, factor } => {
                let target = server.map_or(Target::All, Target::Server);
                vec!["slow-disk".to_owned(), target.written(), factor.written()]
            }
            Self::ThinLink { rate_bytes } => vec!["thin-link".to_owned(), rate_bytes.written()],
            Self::SmallDisk { capacity_bytes, server } => {
                let server = server.map(|id| id.0);
                vec!["small-disk".to_owned(), capacity_bytes.written(), server.written()]
            }
        }
    }
}

/// A backup of a running cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Backup {
    Snapshot { at: Duration, takes: Duration },
    Metadata { interval: Duration },
}

impl Arguments for Backup {
    fn parse(words: &mut Words<'_>) -> Result<Self, String> {
        Ok(match words.next("snapshot or metadata")? {
            "snapshot" => Self::Snapshot { at: words.duration()?, takes: words.duration()? },
            "metadata" => {
                Self::Metadata { interval: words.duration()?.max(Duration::from_millis(1)) }
            }
            word => return Err(format!("not snapshot or metadata: {word}")),
        })
    }

    fn format(&self) -> Vec<String> {
        match *self {
            Self::Snapshot { at, takes } => {
                vec!["snapshot".to_owned(), seconds(at), seconds(takes)]
            }
            Self::Metadata { interval } => vec!["metadata".to_owned(), seconds(interval)],
        }
    }
}

written! {
    TransientState => |state| state.name().to_owned();
    Option<u64> => |number| number.map(|number| number.to_string()).unwrap_or_default();
    Option<VersionHold> => |hold| hold.and_then(VersionHold::version).map(u64::from).written();
    ApiRequest => |request| format!("{} {}", request.user, request.text);
}

impl Words<'_> {
    /// Consumes the next word if it is `word`.
    pub(super) fn flag(&mut self, word: &str) -> bool {
        let is_set = self.peek() == Some(word);
        if is_set {
            self.0.next();
        }
        is_set
    }

    /// Parses a number of at most `most`, unless the line has ended.
    pub(super) fn optional(&mut self, what: &str, most: u64) -> Result<Option<u64>, String> {
        self.peek().map(|_| self.bounded(what, most)).transpose()
    }

    /// Parses a time that may be longer than any run.
    pub(super) fn any_duration(&mut self) -> Result<Duration, String> {
        parse_time(self.next("time")?).map(Duration::from_nanos)
    }

    pub(super) fn whole_milliseconds(&mut self) -> Result<Duration, String> {
        let time = self.duration()?;
        if !time.subsec_nanos().is_multiple_of(1_000_000) {
            return Err("not a whole number of milliseconds".to_owned());
        }
        Ok(time)
    }

    pub(super) fn read_pause(&mut self) -> Result<Duration, String> {
        let pause = Some(self.duration()?).filter(|pause| *pause <= READ_PAUSE_MAX);
        pause.ok_or_else(|| format!("a pause lasts at most {}", plain(&READ_PAUSE_MAX)))
    }

    pub(super) fn transient_state(&mut self) -> Result<TransientState, String> {
        self.named("state", TransientState::ALL, TransientState::name)
    }

    pub(super) fn server_or_all(&mut self) -> Result<Target, String> {
        let word = self.next("server or all")?;
        match word.parse() {
            Ok(id @ 1..) => Ok(Target::Server(MemberId(id))),
            _ if word == "all" => Ok(Target::All),
            _ => Err(format!("not a server or all: {word}")),
        }
    }

    pub(super) fn held_version(&mut self) -> Result<Option<VersionHold>, String> {
        let Some(word) = self.0.next() else { return Ok(None) };
        let hold = word.parse().ok().and_then(VersionHold::at).ok_or("no such cluster version")?;
        Ok(Some(hold))
    }

    pub(super) fn api_request(&mut self) -> Result<ApiRequest, String> {
        let user = self.next("user")?;
        Ok(ApiRequest::new(user, self.0.by_ref().collect::<Vec<_>>().join(" ")))
    }

    /// Parses the name of one of `all`. An error lists their names.
    pub(super) fn named<T: Copy>(
        &mut self,
        what: &str,
        all: &[T],
        name_of: fn(T) -> &'static str,
    ) -> Result<T, String> {
        let name = self.next(what)?;
        all.iter().copied().find(|item| name_of(*item) == name).ok_or_else(|| {
            let names: Vec<_> = all.iter().copied().map(name_of).collect();
            format!("no such {what}: {name}; there are {}", names.join(", "))
        })
    }
}
