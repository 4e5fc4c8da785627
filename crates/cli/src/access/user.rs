//! `kvraft user add|delete|get|list|passwd|grant-role|revoke-role`, printed as etcdctl prints them.

use std::io::{self, IsTerminal as _};

use anyhow::{Result, bail, ensure};
use clap::{ArgAction, Subcommand};
use kvraft_client::Client;

use crate::{
    access::auth::answer::{lines, role_text, show, show_done},
    common::{
        connection::Common,
        json::plain,
        user_args::{Secret, ask_password, read_password},
    },
};

const EMPTY_PASSWORD: &str = "the password is empty: nothing was changed";

/// Add, change and delete users, and grant them roles
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft user add alice                  prompts for the password
  kvraft user grant-role alice web
  kvraft user get alice --detail
  kvraft user passwd alice
  kvraft user delete alice")]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    action: UserCommand,
}

#[derive(Subcommand, Debug)]
enum UserCommand {
    Add(AddArgs),
    /// Delete a user
    #[command(after_help = "Example:
  kvraft user delete alice")]
    Delete(NameArgs),
    Get(GetArgs),
    /// List the users
    #[command(after_help = "Example:
  kvraft user list")]
    List(Common),
    Passwd(PasswdArgs),
    /// Grant a role to a user
    #[command(after_help = "Example:
  kvraft user grant-role alice web")]
    GrantRole(RoleArgs),
    /// Revoke a role from a user
    #[command(after_help = "Example:
  kvraft user revoke-role alice web")]
    RevokeRole(RoleArgs),
}

/// Add a user; prompts for the password if it is not given
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft user add alice
  kvraft user add alice --interactive=false < password
  kvraft user add alice --no-password")]
struct AddArgs {
    /// The new user's name, optionally followed by a colon and the password
    #[arg(value_name = "NAME[:PASSWORD]")]
    name: Secret,
    #[command(flatten)]
    input: PasswordInput,
    /// The new user's password; the whole of NAME is then the name
    #[arg(long, value_name = "PASSWORD", conflicts_with = "no_password")]
    new_user_password: Option<Secret>,
    /// The user can only log in with a certificate
    #[arg(
        long,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false,
        hide_default_value = true,
        hide_possible_values = true
    )]
    no_password: bool,
    #[command(flatten)]
    common: Common,
}

/// Show the roles of a user
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  kvraft user get alice --detail")]
struct GetArgs {
    /// The user's name
    name: String,
    /// Also show the permissions of the roles
    #[arg(long)]
    detail: bool,
    #[command(flatten)]
    common: Common,
}

/// Change a user's password
///
/// A user that was added without a password cannot get one.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  kvraft user passwd alice
  kvraft user passwd alice --interactive=false < password")]
struct PasswdArgs {
    /// The user's name
    name: String,
    #[command(flatten)]
    input: PasswordInput,
    #[command(flatten)]
    common: Common,
}

#[derive(clap::Args, Debug)]
struct PasswordInput {
    /// Prompt for the password at the terminal; with =false, read it as a line from standard input
    #[arg(
        long,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = true,
        hide_possible_values = true
    )]
    interactive: bool,
}

// No doc comment: each subcommand that uses these arguments has its own help text.
#[derive(clap::Args, Debug)]
struct NameArgs {
    /// The user's name
    name: String,
    #[command(flatten)]
    common: Common,
}

#[derive(clap::Args, Debug)]
struct RoleArgs {
    /// The user's name
    name: String,
    /// The role
    role: String,
    #[command(flatten)]
    common: Common,
}

pub(crate) async fn run(args: UserArgs) -> Result<()> {
    match args.action {
        UserCommand::Add(args) => add(args).await,
        UserCommand::Get(args) => get(args).await,
        UserCommand::Passwd(args) => passwd(args).await,
        UserCommand::List(Common { output, connection }) => {
            let list = async |client: &Client| Ok(client.auth().user_list().await?);
            let list = connection.ask(list).await?;
            show(&lines(&list.users), list.header, [("users", plain(list.users))], output)
        }
        UserCommand::Delete(NameArgs { name, common }) => {
            let delete = async |client: &Client| Ok(client.auth().user_delete(&name).await?);
            let done = common.connection.ask(delete).await?;
            show_done(&format!("User {name} deleted"), done.header, common.output)
        }
        UserCommand::GrantRole(RoleArgs { name, role, common }) => {
            let grant =
                async |client: &Client| Ok(client.auth().user_grant_role(&name, &role).await?);
            let done = common.connection.ask(grant).await?;
            let text = format!("Role {role} is granted to user {name}");
            show_done(&text, done.header, common.output)
        }
        UserCommand::RevokeRole(RoleArgs { name, role, common }) => {
            let revoke =
                async |client: &Client| Ok(client.auth().user_revoke_role(&name, &role).await?);
            let done = common.connection.ask(revoke).await?;
            let text = format!("Role {role} is revoked from user {name}");
            show_done(&text, done.header, common.output)
        }
    }
}

async fn add(args: AddArgs) -> Result<()> {
    let Secret(given) = args.name;
    let (name, password) = match (args.no_password, args.new_user_password) {
        (true, _) => (given, None),
        (false, Some(password)) => (given, Some(password)),
        (false, None) => match given.split_once(':') {
            Some((name, password)) => (name.to_owned(), Some(Secret(password.to_owned()))),
            None => {
                let password = args.input.new_password(&given)?;
                (given, Some(password))
            }
        },
    };
    ensure!(!name.is_empty(), "the user name is empty");
    // An unset shell variable would otherwise create a user as whom anyone can log in.
    ensure!(password.as_ref().is_none_or(|password| !password.0.is_empty()), EMPTY_PASSWORD);
    let add = async |client: &Client| {
        let auth = client.auth();
        Ok(match password {
            Some(Secret(password)) => auth.user_add(&name, password).await?,
            None => auth.user_add_without_password(&name).await?,
        })
    };
    let done = args.common.connection.ask(add).await?;
    show_done(&format!("User {name} created"), done.header, args.common.output)
}

async fn passwd(args: PasswdArgs) -> Result<()> {
    let Secret(password) = args.input.new_password(&args.name)?;
    let change = async |client: &Client| {
        Ok(client.auth().user_change_password(&args.name, password).await?)
    };
    let done = args.common.connection.ask(change).await?;
    show_done("Password updated", done.header, args.common.output)
}

async fn get(args: GetArgs) -> Result<()> {
    let get = async |client: &Client| {
        let auth = client.auth();
        let user = auth.user_get(&args.name).await?;
        let mut text = format!("User: {}\n", args.name).into_bytes();
        if args.detail {
            for role in &user.roles {
                text.push(b'\n');
                text.extend(role_text(role, &auth.role_get(role).await?.perm));
            }
        } else {
            let roles = user.roles.iter().flat_map(|role| [" ", role]);
            text.extend_from_slice(format!("Roles:{}\n", roles.collect::<String>()).as_bytes());
        }
        Ok((user, text))
    };
    let (user, text) = args.common.connection.ask(get).await?;
    show(&text, user.header, [("roles", plain(user.roles))], args.common.output)
}

impl PasswordInput {
    /// Reads a new password. At a terminal, it must be typed twice.
    fn new_password(&self, name: &str) -> Result<Secret> {
        let password = if self.interactive && io::stdin().is_terminal() {
            let password = ask_password(&format!("Password of {name}: "))?;
            let again = format!("Type password of {name} again for confirmation: ");
            if ask_password(&again)? != password {
                bail!("the two passwords differ: nothing was changed");
            }
            password
        } else {
            read_password()?
        };
        ensure!(!password.0.is_empty(), EMPTY_PASSWORD);
        Ok(password)
    }
}
