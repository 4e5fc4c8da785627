//! The text form of times in plans and settings, which never rounds.

pub(crate) use kvraft_base::units::{
    format_exact_seconds as seconds, parse_exact_nanos as parse_time,
};
