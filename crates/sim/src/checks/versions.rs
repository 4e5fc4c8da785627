//! Mixed-build clusters: tracks each server's build, handles rejected builds, and checks that
//! raising the cluster version was allowed.

use kvraft_base::MemberId;
use kvraft_kv::{Unsupported, VERSION_STORAGE};

use crate::plan::Build;
use crate::{
    types::violation::Check,
    world::{
        Event, World,
        server::{Lifecycle, versions_of},
    },
};

impl World {
    pub(crate) fn first_build(&self, id: MemberId) -> Build {
        let is_newcomer = self.config.servers < id.0;
        let is_old =
            if is_newcomer { self.config.old_newcomers } else { id.0 <= self.config.old_servers };
        if is_old { Build::Old } else { Build::New }
    }

    /// Kills a server's process and installs another build for its next start.
    pub(crate) fn install(&mut self, id: MemberId, build: Build) {
        if self.servers[&id].lifecycle != Lifecycle::InUse {
            return;
        }
        let before = std::mem::replace(&mut self.server(id).build, build);
        match (before, build) {
            (Build::Old, Build::New) => self.sometimes.upgrades += 1,
            (Build::New, Build::Old) => self.sometimes.downgrades += 1,
            (Build::Old, Build::Old) | (Build::New, Build::New) => {}
        }
        self.trace_server(id, "install", id.0, || format!("{build}"));
        self.kill(id);
    }

    /// Handles a server that reports an unsupported cluster version. Checks that the report is
    /// correct, and then restarts the server with the new build, as an operator would. The server
    /// must have lost no data.
    pub(crate) fn on_unsupported(&mut self, id: MemberId, unsupported: Unsupported) {
        let known = versions_of(self.servers[&id].build);
        if unsupported.known != known
            || known.supports(unsupported.version)
            || self.checks.cluster_version() < unsupported.version
        {
            let agreed = self.checks.cluster_version();
            let detail = format!(
                "server {id} wrongly reports: {unsupported}; it supports {known:?}, and the \
                     cluster version is {agreed}"
            );
            self.checks.fail(Check::VersionsAreSupported, detail);
            return;
        }
        self.sometimes.builds_refused += 1;
        self.trace_server(id, "refuse", id.0, || unsupported.to_string());
        self.kill(id);
        self.server(id).build = Build::New;
        let pause = self.processes.restart_pause();
        self.after(pause, Event::Restart { server: id });
    }

    /// Checks newly committed entries that raise the cluster version. Every member of the
    /// configuration at that index must have run a build that supports the version, except for
    /// initial members that never had a log entry.
    pub(crate) fn check_raises(&mut self) {
        for raise in self.checks.take_raises() {
            self.sometimes.versions_raised += 1;
            self.sometimes.raised_by_upgrade += u64::from(self.config.old_servers > 0);
            let knows = |id: &MemberId| {
                let has_supported =
                    self.servers.get(id).is_some_and(|it| raise.version <= it.newest_known);
                let is_founder = id.0 <= self.config.servers;
                has_supported || (is_founder && !self.checks.has_log(*id))
            };
            let unable = raise.members.ids().into_iter().find(|id| !knows(id));
            if let Some(id) = unable {
                let detail = format!(
                    "entry {} raises the cluster version to {}, which server {id} has never \
                     supported",
                    raise.index, raise.version
                );
                self.checks.fail(Check::VersionsAreSupported, detail);
            }
        }
    }

    /// Whether the cluster has the newest version that all members support.
    pub(crate) fn is_raised(&self) -> bool {
        let (_, members) = self.checks.committed_members();
        let known = members.ids().into_iter().map(|id| match self.servers.get(&id) {
            Some(server) if server.lifecycle != Lifecycle::Destroyed => versions_of(server.build),
            // Count a lost server as an old build: it never reports its supported versions, so the
            // cluster version cannot be raised.
            _ => versions_of(Build::Old),
        });
        known.map(|versions| versions.newest).min().is_none_or(|least| {
            least == versions_of(Build::Old).newest || least <= self.checks.cluster_version()
        })
    }

    /// Checks that a server's build supports the cluster version in its applied state, and that its
    /// table is still readable by the older builds that the cluster version allows.
    pub(crate) fn check_version(&mut self, id: MemberId) {
        let server = &self.servers[&id];
        let Some(lanes) = &server.lanes else { return };
        let (version, known) = (lanes.machine.kv().cluster_version(), server.versions());
        if !known.supports(version) {
            let detail =
                format!("server {id} supports {known:?}, but runs at cluster version {version}");
            self.checks.fail(Check::VersionsAreSupported, detail);
        }
        let agreed = self.checks.cluster_version();
        if agreed < VERSION_STORAGE && lanes.table.segment_count() > 0 {
            let detail = format!("server {id} has record segments at cluster version {agreed}");
            self.checks.fail(Check::VersionsAreSupported, detail);
        }
    }
}
