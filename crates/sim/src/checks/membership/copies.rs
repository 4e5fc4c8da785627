//! Checks that a started copy of a server's data never displaces its original.

use kvraft_base::MemberId;
use kvraft_replica::ClaimError;

use crate::{
    checks::exemptions,
    types::Rule,
    world::{Findings, Notice, Observer, World},
};

/// Reports a server's decision on a process that claims a peer's id.
#[derive(Debug)]
pub(crate) struct ClaimDecided {
    pub(crate) server: MemberId,
    pub(crate) member: MemberId,
    /// `None` for the original. For a copy, `Some(true)` if it was started with `standalone`.
    pub(crate) copy: Option<bool>,
    /// Whether the original has been unreachable from this server for the whole grace period.
    pub(crate) is_original_gone: bool,
    pub(crate) decision: Result<(), ClaimError>,
}

pub(crate) struct Copies;

impl Observer for Copies {
    fn observe(&mut self, _: &World, notice: &Notice<'_>, out: &mut Findings) {
        let Some(ClaimDecided { server, member, copy, is_original_gone, decision }) =
            notice.report()
        else {
            return;
        };
        let detail = match (copy, decision) {
            (None, Err(error)) => {
                format!("server {server} rejects the real member {member}: {error}")
            }
            (Some(false), Ok(())) if *is_original_gone => {
                return out.counts.add(exemptions::ABSENT_ORIGINAL, 1);
            }
            (Some(_), Ok(())) => {
                format!("server {server} accepts a copy in place of member {member}")
            }
            (None, Ok(())) | (Some(_), Err(_)) => return,
        };
        out.fail(Rule::CopyNeverDisplacesItsOriginal, detail);
    }
}
