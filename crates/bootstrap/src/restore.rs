//! Restores a backup before a server's first start.

use anyhow::anyhow;
use kvraft_server::{BackupReader, ConfigFile, MemberEntry};

use crate::{Bootstrap, Error, Origin};

impl Bootstrap {
    /// Whether the option `restore-from` is set, and the data directory has no member yet.
    #[must_use]
    pub fn may_restore(&self) -> bool {
        self.origin != Origin::Data
            && self.options.get("restore-from").is_some_and(|path| !path.is_empty())
    }

    /// Carries out the option `restore-from`, if it is set. Call this before [`Self::join`] and
    /// [`Self::start`]. An empty server waits here until all initial members have restored the
    /// backup, or until it finds a running cluster. It is safe to cancel.
    pub async fn restore(&mut self, read: BackupReader) -> Result<(), Error> {
        self.check_data_dir()?;
        let founder = self.as_initial_member()?;
        let own = founder.as_ref().unwrap_or(self);
        let (mut starter, mut config, file) = (own.starter(), own.config.clone(), own.file.clone());
        let restored = starter.restore(&mut config, read).await;
        self.options = starter.options;
        if restored.map_err(|error| Error::in_data_dir(error, &config.data_dir))? {
            (self.config, self.file, self.origin) = (config, file, Origin::Data);
        }
        Ok(())
    }

    /// The settings with which a server restores although it has `join`. Initial members get that
    /// setting after their first start, so that they never found an empty cluster.
    fn as_initial_member(&self) -> Result<Option<Self>, Error> {
        match self.origin {
            _ if !self.may_restore() => Ok(None),
            Origin::Cluster if self.is_listed_with_others() => {
                let file = ConfigFile { join: Vec::new(), ..self.file.clone() };
                let founder = Self::with_flags(file, &self.flags)?;
                Ok(Some(Self { options: self.options.clone(), ..founder }))
            }
            Origin::Coordinator(_) => Err(Error::Settings(anyhow!(
                "restore-from needs `members` or --initial-cluster instead of a coordinator"
            ))),
            Origin::Cluster | Origin::Settings | Origin::Data => Ok(None),
        }
    }

    /// Whether `members` lists this server and another. A joining server lists only itself.
    fn is_listed_with_others(&self) -> bool {
        let ConfigFile { name, member, members, .. } = &self.file;
        let is_own = |it: &MemberEntry| {
            Some(&it.name) == name.as_ref() || (it.id.is_some() && it.id == *member)
        };
        members.len() > 1 && members.iter().any(is_own)
    }
}
