//! Who asks, on the command line and in a file, and passwords that somebody types.
//!
//! Invariant: no output has a password in it, help and errors included.

use std::{
    fmt,
    io::{self, IsTerminal as _},
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use anyhow::{Context as _, Result, ensure};
use kvraft_client::Builder;
use kvraft_input::Limit;

/// A text that is not shown.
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

/// As whom a client logs in, as etcdctl is told.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct ClientUser {
    /// Log in as this user; a password that is missing is asked for
    #[arg(long, env = "KVRAFT_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    user: Option<Secret>,
    /// The password of --user, which is then a name only
    #[arg(long, env = "KVRAFT_PASSWORD", hide_env_values = true, value_name = "PASSWORD")]
    password: Option<Secret>,
    /// Where the password is, if a file of settings says so.
    #[arg(skip)]
    password_file: Option<PathBuf>,
    /// Name and password, once they were needed: nobody is asked twice.
    #[arg(skip)]
    found: Arc<OnceLock<(String, Secret)>>,
}

impl ClientUser {
    /// As a file of settings says.
    pub(crate) fn of_file(user: Option<String>, password_file: Option<PathBuf>) -> Self {
        Self { user: user.map(Secret), password_file, ..Self::default() }
    }

    /// What was given, or else `other`.
    pub(crate) fn or(self, other: Self) -> Self {
        if self.user.is_some() { self } else { Self { password: self.password, ..other } }
    }

    /// Whether there is a user.
    pub(crate) fn is_given(&self) -> bool {
        self.user.is_some()
    }

    /// Gives a client the user, if there is one.
    pub(crate) fn apply(&self, builder: Builder) -> Result<Builder> {
        Ok(match self.login()? {
            Some((name, password)) => builder.user(name, password.0),
            None => builder,
        })
    }

    /// Name and password, if there is a user.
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

/// Asks at the terminal, which does not show what is typed. Without a terminal, the password is the
/// next line of standard input.
pub(crate) fn ask_password(prompt: &str) -> Result<Secret> {
    if !io::stdin().is_terminal() {
        return read_password();
    }
    rpassword::prompt_password(prompt).map(Secret).context("asking for a password")
}

/// The next line of standard input.
pub(crate) fn read_password() -> Result<Secret> {
    let line = Limit::PASSWORD.read_line(io::stdin().lock()).context("reading a password")?;
    let line = line.context("a password is needed, and standard input has none")?;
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

    /// A colon ends the name, unless the password stands elsewhere.
    #[test]
    fn names_and_passwords_are_told_apart() {
        let pair = |name: &str, password: &str| Some((name.to_owned(), password.to_owned()));
        assert_eq!(found("a:pw", None), pair("a", "pw"));
        assert_eq!(found("a:pw:pw", None), pair("a", "pw:pw"));
        assert_eq!(found("a:b", Some("pw")), pair("a:b", "pw"));
        assert_eq!(found(":pw", None), None);
    }
}
