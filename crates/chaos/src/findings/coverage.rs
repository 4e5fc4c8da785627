//! States for each mistake whether a run has tested it, and if not, why.

use bytes::Bytes;
use serde::Serialize;

use super::{Cases, Mistake, Outcome};

const UNTIL_JUDGED_FLAG: &str = "--until-judged";

/// The reason why a mistake was not judged.
#[derive(Clone, Debug)]
pub(super) enum Obstacle {
    /// The program does not use the feature, as in "started no watch".
    Unused(&'static str),
    /// No suitable fault fired, as in "no watch was broken". The second field names the fault.
    NoFault(&'static str, &'static str),
    /// A fault fired, but no key with this prefix changed meanwhile.
    NoChange(Bytes),
    NoSuccessor,
    /// A lock holder gave up on its delayed write before its lease expired.
    Cancelled,
    /// A retry would look like the program's next write.
    UniformWrites,
    /// A write-back was delayed, but no other client wrote its key.
    NoRival,
    /// A put overwrote an unread value, as a heartbeat does on purpose.
    PlausibleOverwrite,
    NoCutOff,
    /// The server was reconnected before the client's time to leave it.
    ShortCutOff,
    NoCandidate,
    /// A candidate may still take over once the leader is gone.
    NoVacancy,
    TooShort,
    /// The client finished its work before its time to react.
    Finished,
    /// There are more cases than a detector checks.
    TooManyCases,
    /// The proxy could not watch the store.
    NoHistory,
    NoProxy,
}

impl Obstacle {
    /// Returns the reason, and the flags that would remove it.
    fn explain(&self) -> (String, Option<String>) {
        let (reason, flag) = match self {
            Self::Unused(action) => return (format!("the program {action}"), None),
            Self::NoHistory => return ("the changes of the store are unknown".to_owned(), None),
            Self::Cancelled => return ("the holder cancelled its delayed write".to_owned(), None),
            Self::Finished => return ("the client finished too early".to_owned(), None),
            Self::TooManyCases => return ("only the first cases were checked".to_owned(), None),
            Self::NoFault(reason, name) => (*reason, format!("--faults {name} --seeds 0..10")),
            Self::NoChange(prefix) => (
                "no watched key changed during a fault",
                format!("--allow-writes {}", shell_prefix(prefix)),
            ),
            Self::NoSuccessor => ("no other client took the lock over", "--replicas 2".to_owned()),
            Self::UniformWrites => {
                ("a retry would look like the next write", "--check COMMAND".to_owned())
            }
            Self::NoRival => ("no other client wrote the same key", "--replicas 2".to_owned()),
            Self::PlausibleOverwrite => {
                ("an overwrite may be intended", "--check COMMAND".to_owned())
            }
            Self::NoCutOff => {
                ("no server of a watch was cut off", "-n 3 --faults cut-off".to_owned())
            }
            Self::ShortCutOff => return ("the server was reconnected too early".to_owned(), None),
            Self::NoCandidate => ("no other client joined the election", "--replicas 2".to_owned()),
            Self::NoVacancy => {
                ("the election kept a leader", "--faults expire-candidate".to_owned())
            }
            Self::TooShort => ("the run ended too early", UNTIL_JUDGED_FLAG.to_owned()),
            Self::NoProxy => ("requests were not inspected", "--faults requests".to_owned()),
        };
        (reason.to_owned(), Some(flag))
    }
}

/// The longest printable prefix of `key`, as one word for a shell.
fn shell_prefix(key: &[u8]) -> String {
    let text = key.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let text = text.split(char::is_control).next().unwrap_or_default();
    kvraft_base::shell::quote(text)
}

/// The extent to which a run has tested one mistake.
#[derive(Clone, Debug, Serialize)]
pub struct Coverage {
    /// The stable name of the mistake.
    pub mistake: &'static str,
    /// Whether a client was in a situation in which it could have made the mistake.
    pub is_provoked: bool,
    /// Whether the client's reaction was observed for long enough to judge it.
    pub is_judged: bool,
    /// The reason why the mistake was not judged.
    pub reason: Option<String>,
    /// The flags that would help, if any.
    pub flag: Option<String>,
    /// Orders the results of several runs by how close they came to a judgement.
    #[serde(skip)]
    pub progress: u8,
}

impl Coverage {
    pub(super) fn of(mistake: Mistake, cases: &Cases) -> Self {
        let has = |is_wanted: fn(&Outcome) -> bool| cases.outcomes.iter().any(is_wanted);
        let undecided = cases.outcomes.iter().find_map(|outcome| match outcome {
            Outcome::Undecided(obstacle) => Some(obstacle),
            _ => None,
        });
        let obstacle = if has(|it| matches!(it, Outcome::Failed(_))) {
            None
        } else if has(|it| matches!(it, Outcome::Pending)) {
            Some(&Obstacle::TooShort)
        } else if cases.outcomes.is_empty() {
            Some(&cases.obstacle)
        } else {
            undecided
        };
        Self::new(mistake, !cases.outcomes.is_empty(), obstacle)
    }

    /// The coverage of a command whose requests bypass the request proxy.
    pub(crate) fn uninspected() -> Vec<Self> {
        Mistake::ALL.map(|mistake| Self::new(mistake, false, Some(&Obstacle::NoProxy))).into()
    }

    /// Corrects the advice for a run with `--until-judged` that reached its timeout.
    pub(crate) fn suggest_longer_timeout(&mut self) {
        if self.flag.as_deref() == Some(UNTIL_JUDGED_FLAG) {
            self.flag = Some("--timeout TIME".to_owned());
        }
    }

    fn new(mistake: Mistake, is_provoked: bool, obstacle: Option<&Obstacle>) -> Self {
        let progress = match obstacle {
            Some(Obstacle::Unused(_) | Obstacle::NoProxy) => 0,
            Some(Obstacle::NoFault(..) | Obstacle::NoCutOff) => 1,
            Some(_) => 2 + u8::from(is_provoked),
            None => 4,
        };
        let (reason, flag) = obstacle.map(Obstacle::explain).unzip();
        let mistake = mistake.name();
        let is_judged = obstacle.is_none();
        Self { mistake, is_provoked, is_judged, reason, flag: flag.flatten(), progress }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_prefix_is_one_shell_word() {
        assert_eq!(shell_prefix(b"app/"), "app/");
        assert_eq!(shell_prefix("é; $(it's)".as_bytes()), r"'é; $(it'\''s)'");
        assert_eq!(shell_prefix(b"a/\xffb"), "a/");
        assert_eq!(shell_prefix(b"\0"), "''");
    }
}
