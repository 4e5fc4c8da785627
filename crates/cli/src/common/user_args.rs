//! Client credentials from flags, configuration files and password prompts.
//!
//! Invariant: passwords never appear in any output, including help and errors.

use std::{
    fmt,
    io::{self, IsTerminal as _},
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use anyhow::{Context as _, Result, ensure};
use kvraft_client::Builder;
use kvraft_input::Limit;

/// A string that is redacted in debug output.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(pub(crate) String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

/// A client's credential flags, as in etcdctl.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct ClientUser {
    /// Log in as this user; prompts for the password if it is not given
    #[arg(long, env = "KVRAFT_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    user: Option<Secret>,
    /// The password for --user, whose whole value is then the name
    #[arg(long, env = "KVRAFT_PASSWORD", hide_env_values = true, value_name = "PASSWORD")]
    password: Option<Secret>,
    /// The password file from the configuration file, if any.
    #[arg(skip)]
    password_file: Option<PathBuf>,
    /// The cached name and password, so that the user is prompted only once.
    #[arg(skip)]
    found: Arc<OnceLock<(String, Secret)>>,
}

impl ClientUser {
    /// Creates credentials from a configuration file's settings.
    pub(crate) fn from_file(user: Option<String>, password_file: Option<PathBuf>) -> Self {
        Self { user: user.map(Secret), password_file, ..Self::default() }
    }

    /// Falls back to `other` if no user was given.
    pub(crate) fn or(self, other: Self) -> Self {
        if self.user.is_some() { self } else { Self { password: self.password, ..other } }
    }

    pub(crate) fn is_given(&self) -> bool {
        self.user.is_some()
    }

    pub(crate) fn is_from_variable(&self) -> bool {
        self.user.is_some() && self.user == std::env::var("KVRAFT_USER").ok().map(Secret)
    }

    /// The user's name, once the credentials have been applied to a client.
    pub(crate) fn name(&self) -> Option<&str> {
        self.found.get().map(|(name, _)| name.as_str())
    }

    /// Applies the credentials, if any, to a client builder.
    pub(crate) fn apply(&self, builder: Builder) -> Result<Builder> {
        Ok(match self.login()? {
            Some((name, password)) => builder.user(name, password.0),
            None => builder,
        })
    }

    /// Returns the name and password, if a user was given.
    pub(crate) fn login(&self) -> Result<Option<(String, Secret)>> {
        let Some(user) = &self.user else { return Ok(None) };
        if self.found.get().is_none() {
            let found = self.find(&user.0)?;
            self.found.get_or_init(|| found);
        }
        Ok(self.found.get().cloned())
    }

    fn find(&self, user: &str) -> Result<(String, Secret)> {
        let (name, password) = match (&self.password, &self.password_file, user.split_once(':')) {
            (Some(password), ..) => (user, password.clone()),
            (None, Some(file), _) => {
                let path = file.display();
                let text = Limit::PASSWORD
                    .read_text(file)
                    .with_context(|| format!("password-file: cannot read {path}"))?;
                (user, Secret(text.trim_end_matches(['\r', '\n']).to_owned()))
            }
            (None, None, Some((name, password))) => (name, Secret(password.to_owned())),
            (None, None, None) => (user, ask_password("Password: ")?),
        };
        ensure!(!name.is_empty(), "--user: the name is empty");
        Ok((name.to_owned(), password))
    }
}

/// Prompts for a password without echo. Without a terminal, reads the next line of standard input.
pub(crate) fn ask_password(prompt: &str) -> Result<Secret> {
    if !io::stdin().is_terminal() {
        return read_password();
    }
    rpassword::prompt_password(prompt).map(Secret).context("prompting for a password")
}

/// Reads a password from the next line of standard input.
pub(crate) fn read_password() -> Result<Secret> {
    let line = Limit::PASSWORD.read_line(io::stdin().lock()).context("reading a password")?;
    let line = line.context("a password is required, but standard input is empty")?;
    Ok(Secret(line.trim_end_matches(['\r', '\n']).to_owned()))
}

#[cfg(test)]
mod tests {
    use super::{ClientUser, Secret};

    fn found(user: &str, password: Option<&str>) -> Option<(String, String)> {
        let password = password.map(|password| Secret(password.to_owned()));
        let user =
            ClientUser { user: Some(Secret(user.to_owned())), password, ..ClientUser::default() };
        assert!(!format!("{user:?}").contains("pw"), "{user:?}");
        let (name, Secret(password)) = user.find(&user.user.clone().unwrap().0).ok()?;
        Some((name, password))
    }

    #[test]
    fn colon_ends_the_name_unless_the_password_is_separate() {
        let pair = |name: &str, password: &str| Some((name.to_owned(), password.to_owned()));
        assert_eq!(found("a:pw", None), pair("a", "pw"));
        assert_eq!(found("a:pw:pw", None), pair("a", "pw:pw"));
        assert_eq!(found("a:b", Some("pw")), pair("a:b", "pw"));
        assert_eq!(found(":pw", None), None);
    }
}
