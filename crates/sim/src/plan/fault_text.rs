//! The text form of faults: name, target and parameters.
//!
//! It is here because `stage` and `kvraft chaos` use it too. Faults without a fixed time are in
//! `directive`.

use std::{any::Any, fmt, time::Duration};

use kvraft_base::MemberId;
use kvraft_simdisk::ChangePoint;

use super::{
    Build, CoordinatorFault, Decay, Fault, MemberChange, MemberChoice, Part, Target,
    text::{NUMBER_MAX, Words},
};
use crate::{
    network::{Endpoint, Partition},
    time::{parse_time, seconds},
};

const FACTOR_MAX: u64 = 1_000_000;

/// The maximum clock rate in a plan, in parts per million.
const RATE_PPM_MAX: u64 = 1_000_000_000;

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(server) => server.fmt(f),
            Self::Leader => f.write_str("leader"),
            Self::All => f.write_str("all"),
        }
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Isolate(server) => write!(f, "isolate {server}"),
            Self::Deaf(server) => write!(f, "deaf {server}"),
            Self::Mute(server) => write!(f, "mute {server}"),
            Self::Split(side) => write!(f, "split {}", list(side)),
            Self::OneWay(side) => write!(f, "oneway {}", list(side)),
            Self::Ring => f.write_str("ring"),
            Self::Bridge(server) => write!(f, "bridge {server}"),
        }
    }
}

fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Table => "table",
            Self::Journal => "journal",
        })
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Old => "old",
            Self::New => "new",
        })
    }
}

impl fmt::Display for CoordinatorFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash => f.write_str("crash"),
            Self::Restart => f.write_str("restart"),
            Self::Pause => f.write_str("pause"),
            Self::Resume => f.write_str("resume"),
            Self::Cut(target) => write!(f, "cut {target}"),
            Self::Late(by) => write!(f, "late {}", seconds(*by)),
            Self::Lie => f.write_str("lie"),
            Self::Mend => f.write_str("mend"),
        }
    }
}

/// Formats a parameter for a plan.
pub(super) trait Written {
    fn written(&self) -> String;
}

macro_rules! written {
    ($($($type:ty),+ => $format:expr;)*) => {$($(
        impl Written for $type {
            fn written(&self) -> String {
                let format: fn(&Self) -> String = $format;
                format(self)
            }
        }
    )+)*};
}

pub(super) use written;

written! {
    Target, MemberId, MemberChoice, Endpoint, Partition => ToString::to_string;
    Part, Build, CoordinatorFault, u64, i64 => ToString::to_string;
    Duration => |it| seconds(*it);
    ChangePoint => |it| it.name().to_owned();
    Vec<MemberChange> => |it| list(it);
    Option<MemberChoice> => |it| it.as_ref().map_or_else(|| "any".to_owned(), ToString::to_string);
}

macro_rules! joined {
    ($first:literal $(, $next:literal)*) => { concat!($first $(, ", ", $next)*) };
}

/// Generates the formatter and the parser for faults. Each row lists the fault's name in a plan,
/// the syntax of its arguments, and its variant. Then follows one value in parentheses, or fields
/// in braces, each with the method of [`Words`] that parses it. For [`Fault::Rot`], brackets after
/// the variant give its `Decay`.
macro_rules! faults {
    ($(
        $name:literal [$($form:literal),+] $fault:ident $([$decay:ident])? $(($one:ident))?
        $({ $($field:ident: $read:ident($($what:expr),*)),* })?;
    )*) => {
        impl Fault {
            /// The names of all faults, for error messages about an unknown one.
            pub const NAMES: &str = joined!($($name),*);

            pub(super) const FORMS: &[&str] = &[$($(concat!($name, $form)),+),*];

            /// The affected servers, if the fault has a [`Target`]. Volume faults affect machines.
            pub(crate) fn target(&self) -> Option<Target> {
                let find = |all: &[&dyn Any]| all.iter().find_map(|it| it.downcast_ref().copied());
                match self {
                    _ if matches!(self, Self::Wipe(_) | Self::Unmount(_) | Self::Remount(_)) => None,
                    $(Self::$fault { $(decay: Decay::$decay,)? $(0: $one,)? $($($field,)*)? } => {
                        find(&[$($one)? $($($field),*)?])
                    })*
                }
            }
        }

        impl fmt::Display for Fault {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {$(
                    Self::$fault { $(decay: Decay::$decay,)? $(0: $one,)? $($($field,)*)? } => {
                        f.write_str($name)?;
                        $(write!(f, " {}", $one.written())?;)?
                        $($(write!(f, " {}", $field.written())?;)*)?
                        Ok(())
                    }
                )*}
            }
        }

        impl Words<'_> {
            pub(super) fn fault(&mut self) -> Result<Fault, String> {
                Ok(match self.next("fault")? {
                    $($name => Fault::$fault {
                        $(decay: Decay::$decay,)?
                        $(0: self.$one()?,)?
                        $($($field: self.$read($($what),*)?,)*)?
                    },)*
                    name => return Err(format!("no such fault: {name}")),
                })
            }
        }
    };
}

faults! {
    "crash" [" TARGET"] Crash(target);
    "kill" [" TARGET"] Kill(target);
    "fuse" [" TARGET N"] Fuse { target: target(), change_count: positive("change") };
    "ambush" [" TARGET write|sync|sync-dir|create|rename|remove N"]
        Ambush { target: target(), point: point(), change_count: positive("change") };
    "restart" [" TARGET"] Restart(target);
    "pause" [" TARGET"] Pause(target);
    "suspend" [" TARGET"] Suspend(target);
    "sleep" [" TARGET"] Sleep(target);
    "resume" [" TARGET"] Resume(target);
    "stop" [" TARGET"] Stop(target);
    "install" [" TARGET old|new"] Install { target: target(), build: build() };
    "jump" [" TARGET OFFSET"] Jump { target: target(), by_ms: milliseconds() };
    "drift" [" TARGET PPM"] Drift { target: target(), rate_ppm: rate() };
    "slow" [" TARGET FACTOR"] Slow { target: target(), factor: factor() };
    "stall" [" TARGET TIME"] Stall { target: target(), lasts: duration() };
    "hang" [" TARGET"] Hang(target);
    "unhang" [" TARGET"] Unhang(target);
    "sync-error" [" TARGET N"] SyncError { target: target(), sync_count: positive("sync") };
    "false-clean" [" TARGET N"] FalseClean { target: target(), sync_count: positive("sync") };
    "write-error" [" TARGET N"] WriteError { target: target(), write_count: positive("write") };
    "read-error" [" TARGET N"] ReadError { target: target(), read_count: positive("read") };
    "full" [" TARGET BYTES"]
        Full { target: target(), left_bytes: bounded("count of bytes", NUMBER_MAX) };
    "space" [" TARGET"] Space(target);
    "rot" [" SERVER table|journal SEED"]
        Rot[Flip] { server: server(), part: part(), draw: number("draw") };
    "misdirect" [" SERVER table|journal SEED"]
        Rot[Misdirect] { server: server(), part: part(), draw: number("draw") };
    "lost-write" [" SERVER table|journal SEED"]
        Rot[Lose] { server: server(), part: part(), draw: number("draw") };
    "misread" [" SERVER table|journal SEED"]
        Rot[Misread] { server: server(), part: part(), draw: number("draw") };
    "truncate-journal" [" SERVER SEED"] TruncateJournal { server: server(), draw: number("draw") };
    "cold-rot" [" SEED"] ColdRot { draw: number("draw") };
    "bad-sector" [" SERVER table|journal SEED"]
        BadSector { server: server(), part: part(), draw: number("draw") };
    "good-sectors" [" TARGET"] GoodSectors(target);
    "disconnect" [" TARGET"] Disconnect(target);
    "reconnect" [" TARGET"] Reconnect(target);
    "isolate" [" TARGET"] Isolate(target);
    "partition" [" isolate|deaf|mute|bridge SERVER", " split|oneway SERVERS", " ring"]
        Partition(partition);
    "block" [" FROM TO"] Block { from: endpoint(), to: endpoint() };
    "unblock" [" FROM TO"] Unblock { from: endpoint(), to: endpoint() };
    "clog" [" FROM TO TIME"] Clog { from: endpoint(), to: endpoint(), lasts: duration() };
    "lag" [" FROM TO TIME"] Lag { from: endpoint(), to: endpoint(), mean: duration() };
    "throttle" [" FROM TO BYTES_PER_SECOND QUEUE_BYTES"] Throttle {
        from: endpoint(), to: endpoint(),
        rate_bytes: positive("rate"), queue_bytes: bounded("count of bytes", NUMBER_MAX)
    };
    "unthrottle" [" FROM TO"] Unthrottle { from: endpoint(), to: endpoint() };
    "heal" [""] Heal;
    "client-crash" [" CLIENT TIME"] ClientCrash { client: positive("client"), down: duration() };
    "client-pause" [" CLIENT TIME"] ClientPause { client: positive("client"), lasts: duration() };
    "change" [" CHANGES"] Change(member_changes);
    "transfer" [" MEMBER|any"] Transfer(successor);
    "replace" [" MEMBER"] Replace(member_choice);
    "wipe" [" TARGET"] Wipe(target);
    "unmount" [" TARGET"] Unmount(target);
    "remount" [" TARGET"] Remount(target);
    "coordinator" [" crash|restart|pause|resume|lie|mend", " cut TARGET", " late TIME"]
        Coordinator(coordinator_fault);
}

impl Words<'_> {
    fn target(&mut self) -> Result<Target, String> {
        match self.next("server, leader or all")? {
            "leader" => Ok(Target::Leader),
            "all" => Ok(Target::All),
            word => word
                .parse()
                .map(|id| Target::Server(MemberId(id)))
                .map_err(|_| format!("not a server, leader or all: {word}")),
        }
    }

    fn side(&mut self) -> Result<Vec<MemberId>, String> {
        let word = self.next("servers")?;
        let wrong = |_| format!("not a list of servers: {word}");
        word.split(',').map(|id| id.parse().map(MemberId).map_err(wrong)).collect()
    }

    fn endpoint(&mut self) -> Result<Endpoint, String> {
        self.next("endpoint")?.parse().map_err(|error| format!("{error}"))
    }

    fn milliseconds(&mut self) -> Result<i64, String> {
        let word = self.next("milliseconds")?;
        let with_unit = || {
            let nanos = parse_time(word.strip_prefix(['-', '+']).unwrap_or(word)).ok()?;
            let size = i64::try_from(nanos / 1_000_000).ok()?;
            let sign = if word.starts_with('-') { -1 } else { 1 };
            nanos.is_multiple_of(1_000_000).then_some(sign * size)
        };
        let milliseconds = word.parse().ok().or_else(with_unit);
        let milliseconds: i64 =
            milliseconds.ok_or_else(|| format!("not a whole number of milliseconds: {word}"))?;
        if milliseconds.unsigned_abs() > NUMBER_MAX {
            return Err(format!("more than {NUMBER_MAX} milliseconds: {word}"));
        }
        Ok(milliseconds)
    }

    fn rate(&mut self) -> Result<u64, String> {
        match self.positive("rate")? {
            rate if rate <= RATE_PPM_MAX => Ok(rate),
            rate => Err(format!("a rate is at most {RATE_PPM_MAX}: {rate}")),
        }
    }

    fn factor(&mut self) -> Result<u64, String> {
        match self.bounded("factor", FACTOR_MAX)? {
            0 => Err("a factor must be at least 1".to_owned()),
            factor => Ok(factor),
        }
    }

    fn part(&mut self) -> Result<Part, String> {
        match self.next("table or journal")? {
            "table" => Ok(Part::Table),
            "journal" => Ok(Part::Journal),
            word => Err(format!("not a part of a disk: {word}")),
        }
    }

    fn build(&mut self) -> Result<Build, String> {
        match self.next("old or new")? {
            "old" => Ok(Build::Old),
            "new" => Ok(Build::New),
            word => Err(format!("not a build: {word}")),
        }
    }

    fn point(&mut self) -> Result<ChangePoint, String> {
        let word = self.next("kind of change")?;
        let found = ChangePoint::ALL.into_iter().find(|point| point.name() == word);
        found.ok_or_else(|| format!("not a kind of change: {word}"))
    }

    fn member_changes(&mut self) -> Result<Vec<MemberChange>, String> {
        self.next("changes")?.split(',').map(str::parse).collect()
    }

    fn successor(&mut self) -> Result<Option<MemberChoice>, String> {
        match self.next("member, leader, nth-number or any")? {
            "any" => Ok(None),
            member => member.parse().map(Some),
        }
    }

    fn member_choice(&mut self) -> Result<MemberChoice, String> {
        self.next("member, leader or nth-number")?.parse()
    }

    fn coordinator_fault(&mut self) -> Result<CoordinatorFault, String> {
        Ok(match self.next("coordinator fault")? {
            "crash" => CoordinatorFault::Crash,
            "restart" => CoordinatorFault::Restart,
            "pause" => CoordinatorFault::Pause,
            "resume" => CoordinatorFault::Resume,
            "cut" => CoordinatorFault::Cut(self.target()?),
            "late" => CoordinatorFault::Late(self.duration()?),
            "lie" => CoordinatorFault::Lie,
            "mend" => CoordinatorFault::Mend,
            word => return Err(format!("no such coordinator fault: {word}")),
        })
    }

    fn partition(&mut self) -> Result<Partition, String> {
        Ok(match self.next("shape")? {
            "isolate" => Partition::Isolate(self.server()?),
            "deaf" => Partition::Deaf(self.server()?),
            "mute" => Partition::Mute(self.server()?),
            "split" => Partition::Split(self.side()?),
            "oneway" => Partition::OneWay(self.side()?),
            "ring" => Partition::Ring,
            "bridge" => Partition::Bridge(self.server()?),
            word => return Err(format!("no such shape: {word}")),
        })
    }
}
