//! Selects a server's [`StartPlan`], and checks that the server can carry it out.

use anyhow::anyhow;
use kvraft_base::id_text;
use kvraft_server::{ServerConfig, StartError, check_identity, check_layout, holds_etcd_data};

use crate::{
    Error, Origin, Resolved, StartPlan,
    data_dir::{refuse_folder_above, refuse_folder_above_flat},
    plan::{Action, Directory, Fact, decide},
};

impl Resolved {
    /// Checks that the data directory has the configured ids, or that it can be initialized.
    /// Returns whether it has data. With `auto-rejoin`, damaged data is not an error.
    pub fn check_data_dir(&self) -> Result<bool, Error> {
        let ServerConfig { member, cluster, data_dir, options, .. } = &self.config;
        check_layout(data_dir, options).map_err(|error| Error::in_data_dir(error, data_dir))?;
        if holds_etcd_data(data_dir) {
            return Ok(true);
        }
        let stored = kvraft_server::read_identity(data_dir);
        if self.config.auto_rejoin && stored.as_ref().is_err_and(StartError::is_data_unusable) {
            return Ok(true);
        }
        let Some(stored) = stored.map_err(|error| Error::in_data_dir(error, data_dir))? else {
            let checked = if options.member_directory {
                refuse_folder_above_flat(data_dir)
            } else {
                refuse_folder_above(data_dir)
            };
            checked.map_err(Error::Settings)?;
            if self.origin == Origin::Settings {
                self.config.first_members()?;
            }
            return Ok(false);
        };
        if (stored.member, stored.cluster) == (*member, *cluster) {
            return Ok(true);
        }
        let cause = if stored.cluster == *cluster {
            "name or member"
        } else if self.file.cluster.is_some() {
            "cluster"
        } else {
            "cluster-token"
        };
        Err(Error::IdentityMismatch(format!(
            "data directory {} belongs to member {} of cluster {}, but the settings specify member \
             {} of cluster {}. Check data-dir and {cause}. If the directory is correct, you can \
             also use its stored ids and members: leave out member, cluster, cluster-token and \
             members, or the flags --member, --cluster-id, --initial-cluster-token and \
             --initial-cluster",
            data_dir.display(),
            id_text(stored.member.0),
            id_text(stored.cluster.0),
            id_text(member.0),
            id_text(cluster.0)
        )))
    }

    /// Returns the plan, unless that is to refuse the start.
    pub(crate) fn checked_plan(&self) -> Result<&'static StartPlan, Error> {
        self.check_data_dir()?;
        let plan = self.plan();
        // The key may be left from a finished restore, so it stops only a server that would start
        // an empty cluster. With `auto-rejoin`, the peers' responses decide that.
        let is_founding = plan.directory == Directory::Empty
            && self.origin != Origin::Cluster
            && !self.config.auto_rejoin;
        if is_founding && let Some(key) = self.unused_restore_point() {
            let error = anyhow!("{key} needs restore-from: set that too, or remove {key}");
            return Err(Error::Settings(error));
        }
        self.check_refusal(plan)?;
        Ok(plan)
    }

    /// The key that selects a state to restore, if there is no backup to select it from.
    pub(crate) fn unused_restore_point(&self) -> Option<&'static str> {
        let options = &self.config.options;
        if options.restore_from.is_set() { None } else { options.restore_point_key() }
    }

    pub(crate) fn check_refusal(&self, plan: &StartPlan) -> Result<(), Error> {
        let data_dir = &self.config.data_dir;
        match plan.action {
            Action::Start | Action::Restore => Ok(()),
            Action::RefuseDirectory => {
                check_identity(data_dir).map_err(|error| Error::in_data_dir(error, data_dir))
            }
            Action::RefuseSettings(advice) => Err(Error::Settings(anyhow!("{plan}. {advice}"))),
        }
    }

    pub(crate) fn plan(&self) -> &'static StartPlan {
        let config = &self.config;
        let directory = if holds_etcd_data(&config.data_dir) {
            Directory::Etcd
        } else if check_identity(&config.data_dir).is_err() {
            Directory::Damaged
        } else if self.origin == Origin::Data {
            Directory::Data
        } else {
            Directory::Empty
        };
        decide(directory, |fact| match fact {
            Fact::RestoreFrom => config.options.restore_from.is_set(),
            Fact::Force => config.options.force_new_cluster,
            // `restore-from` is an explicit request, and never founds an empty cluster.
            Fact::Join if self.continues_join && config.options.restore_from.is_set() => false,
            Fact::Join => self.origin == Origin::Cluster,
            Fact::Coordinator => matches!(self.origin, Origin::Coordinator(_)),
            Fact::AutoRejoin => config.auto_rejoin,
            // The list was resolved for the join. A restore checks the given one.
            Fact::Listed if self.continues_join => true,
            Fact::Listed => config.members.iter().any(|member| member.id == config.member),
            // The resolved list of a joining server has placeholders.
            Fact::ListedWithOthers if self.origin == Origin::Cluster => {
                let listed = &self.file.members;
                listed.len() > 1 && listed.iter().any(|member| self.file.is_own(member))
            }
            Fact::ListedWithOthers => config.members.len() > 1,
            Fact::Peers => self.starter().has_peer_settings(),
        })
    }
}
