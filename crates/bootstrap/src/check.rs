//! Selects a server's [`StartPlan`], and checks that the server can carry it out.

use anyhow::anyhow;
use kvraft_server::{check_identity, check_machine, holds_etcd_data};

use crate::{
    Bootstrap, Error, Origin, StartPlan, join,
    plan::{Action, Directory, Fact, decide},
};

impl Bootstrap {
    /// Runs the checks of a start, as `--check-config` does, and returns what the start would do.
    /// It changes nothing, contacts no server, and reads neither the stored data nor a backup.
    pub fn check(&self) -> Result<&'static StartPlan, Error> {
        self.check_files()?;
        let plan = self.checked_plan()?;
        check_machine(&self.config, &self.options)?;
        if self.origin == Origin::Cluster {
            join::check_settings(&self.config, &self.file, &self.login)?;
        }
        if plan.restores() {
            let founder = self.as_initial_member()?;
            founder.starter().check_restore()?;
        }
        Ok(plan)
    }

    /// Returns the plan, unless that is to refuse the start.
    pub(crate) fn checked_plan(&self) -> Result<&'static StartPlan, Error> {
        if let Some(key) = self.options.first_reset_key(&self.given_options) {
            return Err(Error::Settings(anyhow!(
                "the settings have {key}, but the program has reset it in `Bootstrap::options`. \
                 Change that field with `set` instead of assigning it, or remove the setting"
            )));
        }
        for (key, is_set) in [
            ("restore-at", !self.options.restore_at.is_empty()),
            ("restore-revision", self.options.restore_revision.is_some()),
        ] {
            if is_set && !self.options.restore_from.is_set() {
                let error = anyhow!("{key} needs restore-from: set that too, or remove {key}");
                return Err(Error::Settings(error));
            }
        }
        self.check_data_dir()?;
        let plan = self.plan();
        self.check_refusal(plan)?;
        Ok(plan)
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
            Fact::RestoreFrom => self.options.restore_from.is_set(),
            Fact::Force => self.options.force_new_cluster,
            // `restore-from` is an explicit request, and never founds an empty cluster.
            Fact::Join if self.overridden.is_some() && self.options.restore_from.is_set() => false,
            Fact::Join => self.origin == Origin::Cluster,
            Fact::Coordinator => matches!(self.origin, Origin::Coordinator(_)),
            Fact::AutoRejoin => config.auto_rejoin,
            // The list was resolved for the join. A restore checks the given one.
            Fact::Listed if self.overridden.is_some() => true,
            Fact::Listed => config.members.iter().any(|member| member.id == config.member),
            // The resolved list of a joining server has placeholders.
            Fact::ListedWithOthers if self.origin == Origin::Cluster => {
                self.is_listed_with_others()
            }
            Fact::ListedWithOthers => config.members.len() > 1,
            Fact::Peers => self.starter().has_peer_settings(),
        })
    }
}

#[cfg(test)]
mod tests {
    use kvraft_server::{ConfigFile, ServerOptions};

    use super::*;

    #[test]
    fn replacing_the_options_of_the_settings_fails_the_start() {
        let directory = tempfile::tempdir().unwrap();
        let settings = r#"
            name = "a"
            data-dir = "data"
            listen-client = "127.0.0.1:4379"
            listen-peer = "127.0.0.1:4380"
            members = [{ id = 1, name = "a", peer = "127.0.0.1:4380" }]
            audit-log = "stderr"
        "#;
        let mut file = ConfigFile::parse(settings).unwrap();
        file.data_dir = directory.path().join("data");
        let mut bootstrap = Bootstrap::new(file).unwrap();
        bootstrap.options.set("memory-limit", "1GiB").unwrap();
        bootstrap.checked_plan().unwrap();

        bootstrap.options = ServerOptions::default();
        let error = bootstrap.checked_plan().map(drop).unwrap_err();
        assert!(format!("{error:#}").contains("the settings have audit-log"), "{error:#}");
    }
}
