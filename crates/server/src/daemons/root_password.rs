//! Reads the root password of a new cluster, and keeps its hash until authentication is enabled.
//!
//! Invariant: the server copies the password into no setting, message or file.

use bytes::Bytes;
use kvraft_input::Limit;
use kvraft_kv::VERSION_AUTH;
use kvraft_replica::startup::{RootConditions, RootFile, RootStep};

use super::server::read_identity;
use crate::{
    api::auth::PASSWORD_SIZE_BYTES_MAX,
    config::{ServerConfig, ServerOptions},
    disk::{layout::holds_etcd_data, pending_root::PendingRoot, refusal},
    os::{blocking::on_thread, random_u64},
    runtime::start_error::StartError,
};

/// Checks that a new server can read the root password that the options name, if any, and that no
/// earlier start's password prevents this one.
///
/// # Errors
/// [`StartError::Disk`], which names the file or variable.
pub(super) fn check(config: &ServerConfig) -> Result<(), StartError> {
    let (step, _) = next_step(config)?;
    if matches!(step, RootStep::Create | RootStep::Store) {
        read_password(config)?;
    }
    Ok(())
}

fn conditions(config: &ServerConfig) -> RootConditions {
    RootConditions {
        is_joining: config.join.is_some(),
        has_password: config.options.has_root_password(),
        is_formatted: !matches!(read_identity(&config.data_dir), Ok(None)),
        has_etcd_data: holds_etcd_data(&config.data_dir),
    }
}

/// Returns the hash of root's password if this server must enable authentication before it serves.
pub(super) async fn prepare(config: &ServerConfig) -> Result<Option<Bytes>, StartError> {
    let config = config.clone();
    on_thread(move || update_file(&config)).await
}

/// Makes a new cluster enable authentication, even if the options name no root password. The
/// password is then random and is discarded, so root can log in only with a certificate.
///
/// # Errors
/// [`StartError::Disk`] if the hash cannot be stored.
pub async fn require_authentication(config: &ServerConfig) -> Result<(), StartError> {
    if config.options.has_root_password() {
        return Ok(());
    }
    let data_dir = config.data_dir.clone();
    let cost = config.bcrypt_cost;
    on_thread(move || {
        let password = format!("{:016x}{:016x}{:016x}", random_u64(), random_u64(), random_u64());
        let hash = bcrypt::hash(password, cost).map_err(|error| refusal(&data_dir, &error))?;
        Ok(PendingRoot::of(&data_dir).write(hash.as_bytes())?)
    })
    .await
}

/// As [`prepare`], but uses only the stored hash: a password in a pipe cannot be read twice.
pub(super) async fn stored_hash(config: &ServerConfig) -> Result<Option<Bytes>, StartError> {
    prepare(&ServerConfig { options: ServerOptions::default(), ..config.clone() }).await
}

/// Returns the next step and the stored hash, or the error if the step is a refusal.
fn next_step(config: &ServerConfig) -> Result<(RootStep, Option<Bytes>), StartError> {
    let file = PendingRoot::of(&config.data_dir);
    // A joining server does not need to be able to read the file.
    let stored = if config.join.is_some() { None } else { file.read()? };
    let state = match &stored {
        None => RootFile::Missing,
        Some(hash) if is_hash(hash) => RootFile::Complete,
        Some(_) => RootFile::Incomplete,
    };
    let problem = match conditions(config).decide(state) {
        RootStep::RefuseEtcdData => {
            "it holds etcd's data, and the root password of an earlier start without data. To \
             adopt the data with etcd's users and authentication setting"
        }
        RootStep::RefuseLostPassword => {
            "an earlier start had a root password, but could not store it. Set \
             ETCD_ROOT_PASSWORD or root-password-file again. To serve without authentication"
        }
        step => return Ok((step, stored)),
    };
    let problem = format!("{problem}, delete {}", file.path().display());
    Err(refusal(&config.data_dir, &problem).into())
}

/// Carries out the next [`RootStep`] on the [`PendingRoot`] file, and returns the hash, if any.
fn update_file(config: &ServerConfig) -> Result<Option<Bytes>, StartError> {
    let file = PendingRoot::of(&config.data_dir);
    let (step, stored) = next_step(config)?;
    match step {
        RootStep::Skip => return Ok(None),
        RootStep::Delete => {
            if file.path().exists() {
                tracing::warn!("discarding an earlier start's root password, to join a cluster");
            }
            file.remove()?;
            return Ok(None);
        }
        // If the password cannot be read, the empty file keeps a later start from serving without
        // one.
        RootStep::Create => file.write(b"")?,
        RootStep::Store => {}
        RootStep::Enable => return Ok(stored),
        RootStep::RefuseEtcdData | RootStep::RefuseLostPassword => {
            unreachable!("`next_step` returns refusals as errors")
        }
    }
    let hash = bcrypt::hash(read_password(config)?, config.bcrypt_cost);
    let hash = hash.map_err(|error| refusal(&config.data_dir, &error))?;
    file.write(hash.as_bytes())?;
    Ok(Some(hash.into()))
}

fn is_hash(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|text| text.parse::<bcrypt::HashParts>().is_ok())
}

fn read_password(config: &ServerConfig) -> Result<String, StartError> {
    let (source, read) = if let Some(path) = config.options.root_password_file.get() {
        let text = Limit::PASSWORD.read_text(path).map_err(|error| error.to_string());
        let password = text.map(|text| text.trim_end_matches(['\r', '\n']).to_owned());
        (path.display().to_string(), password)
    } else {
        let variable = &config.options.root_password_variable;
        // The library's error would quote the value.
        let password =
            std::env::var(variable).map_err(|_| "it is not set, or not UTF-8".to_owned());
        (variable.clone(), password)
    };
    let why = match read {
        _ if !config.options.version_hold.allows(VERSION_AUTH) => {
            format!(
                "users need cluster version {VERSION_AUTH}; raise or remove hold-cluster-version"
            )
        }
        Ok(text) if (1..=PASSWORD_SIZE_BYTES_MAX).contains(&text.len()) => return Ok(text),
        Ok(_) => format!("it must have 1 to {PASSWORD_SIZE_BYTES_MAX} bytes"),
        Err(why) => why,
    };
    let problem = format!("the root password in {source} is unusable: {why}");
    Err(refusal(&config.data_dir, &problem).into())
}
