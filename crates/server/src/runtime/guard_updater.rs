//! Keeps the form of a data directory's guard in line with the cluster version.
//!
//! This happens while the server runs, because a start script inspects the directory before the
//! next start.

use std::path::PathBuf;

use kvraft_base::Index;
use kvraft_kv::{VERSION_GUARD_FOLDER, VERSION_MEMBER_DIRECTORY};

use crate::{
    disk::guard::{self, Form},
    runtime::driver::ServerStatus,
};

pub(crate) struct GuardUpdater {
    member: PathBuf,
    /// The end of the log at startup. Until that is applied, the version may be an outdated one.
    replay_end: Option<Index>,
    written: Option<Form>,
    has_warned: bool,
}

impl GuardUpdater {
    pub(crate) fn new(member: PathBuf) -> Self {
        Self { member, replay_end: None, written: None, has_warned: false }
    }

    /// Updates the guard if necessary. After a failure, the next call tries again.
    pub(crate) fn on_status(&mut self, ServerStatus { raft, cluster_version, .. }: &ServerStatus) {
        let replay_end = *self.replay_end.get_or_insert(raft.last.index);
        let has_replayed = raft.applied >= replay_end;
        let form = match *cluster_version {
            VERSION_GUARD_FOLDER.. => Form::Folder,
            // A new directory has the folder, but this cluster may return to an older build.
            VERSION_MEMBER_DIRECTORY if has_replayed => Form::File,
            _ => return,
        };
        if self.written == Some(form) {
            return;
        }
        match guard::update(&self.member, form) {
            Ok(()) => self.written = Some(form),
            Err(_) if self.has_warned => {}
            Err(error) => {
                self.has_warned = true;
                tracing::warn!(%error, "cannot update member/snap and member/wal; retrying");
            }
        }
    }
}
