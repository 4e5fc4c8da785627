//! `kvraft init install`: copies a machine's folder to the paths that the units use.
//!
//! Invariants:
//! - all checks precede the first write;
//! - the files of another server are replaced only if it has no data on this machine;
//! - a server may found a cluster only if the last installation had `--new-cluster`, and was less
//!   than an hour ago. That flag needs the folder's permit, and deletes it.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_base::without_scheme;
use kvraft_bootstrap::{Bootstrap, NEW_CLUSTER_FILE, new_cluster_text, permits_founding};
use kvraft_net::tls::{Connector, Purpose, TlsSettings, own_certificate_problems};
use kvraft_server::{ConfigFile, IdSalt, derived_id, holds_etcd_data, read_identity};
use kvraft_store::Identity;

use super::{
    argument,
    cluster::{ADMIN, PERMIT_FILE},
    files::{self, Files, Owner, Writer, read, read_optional},
    settings::{ENDPOINTS_FILE, SERVER_FILE, UNIT_FILE},
};

/// The CAs come first, so that a running server trusts a new one before it uses it.
const SERVER_FILES: [&str; 6] =
    ["ca.crt", "peer-ca.crt", "server.key", "server.crt", "peer.key", "peer.crt"];
const ADMIN_FILES: [&str; 4] = [ENDPOINTS_FILE, "ca.crt", "root.key", "root.crt"];

/// The users of the two units. They differ, so that a server cannot read root's key.
const SERVER_USER: &str = "kvraft";
const BACKUP_USER: &str = "kvraft-backup";

/// The folder's settings at the last installation. They show whether the installed ones are edited.
const UNEDITED_SERVER_FILE: &str = "server.toml.dist";

/// Install a server's folder, or the folder `admin`, on this machine
///
/// The files go to /etc/kvraft, and only the user of their service can read them. A running server
/// or backup uses new certificates without a restart. Settings that were edited on this machine are
/// kept.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  sudo kvraft init install a --new-cluster
  sudo kvraft init install d
  sudo kvraft init install prod/admin")]
pub(super) struct InstallArgs {
    /// The machine's folder
    folder: PathBuf,
    /// Let the server found the cluster if it starts within an hour. Only for the first set-up
    #[arg(long)]
    new_cluster: bool,
    /// The user that runs the service [default: kvraft for a server, kvraft-backup for admin]
    #[arg(long, value_name = "USER")]
    owner: Option<String>,
    /// Install below this directory, such as a machine's image
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
}

impl InstallArgs {
    /// The location of an absolute path below `--root`.
    fn locate(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.root.join(path.strip_prefix("/").unwrap_or(path))
    }

    fn settings_folder(&self) -> PathBuf {
        self.locate("/etc/kvraft")
    }

    /// Reads files of the machine's folder, to install them in the subfolder `target`.
    fn read_files(&self, names: &[&str], target: &str) -> Result<Files> {
        let file = |name| Ok((Path::new(target).join(name), read(&self.folder.join(name))?));
        names.iter().map(file).collect()
    }
}

pub(super) fn run(args: &InstallArgs) -> Result<()> {
    let folder = &args.folder;
    folder.read_dir().with_context(|| format!("cannot open {}", folder.display()))?;
    let installed = if folder.join(SERVER_FILE).exists() {
        install_server(args)
    } else if folder.join(UNIT_FILE).exists() {
        install_admin(args)
    } else {
        bail!("{} is neither a server's folder nor the folder {ADMIN}", folder.display())
    };
    match installed {
        Err(error) if format!("{error:#}").contains("Permission denied") => {
            Err(error.context("run this command with sudo"))
        }
        outcome => outcome,
    }
}

fn install_server(args: &InstallArgs) -> Result<()> {
    let target = args.settings_folder();
    let owner = find_owner(args.owner.as_deref().unwrap_or(SERVER_USER))?;
    let mut files = args.read_files(&SERVER_FILES, "")?;
    let text = read(&args.folder.join(SERVER_FILE))?;
    let installed_text = read_optional(&target.join(SERVER_FILE))?;
    let unedited_text = read_optional(&target.join(UNEDITED_SERVER_FILE))?;
    let settings = read_settings(args, &args.folder)?;
    let installed = installed_text.as_ref().map(|_| read_settings(args, &target)).transpose()?;
    let is_update = installed.as_ref().is_some_and(|installed| {
        installed.name == settings.name && installed.cluster_token == settings.cluster_token
    });
    let is_edited =
        is_update && installed_text != unedited_text && installed_text.as_ref() != Some(&text);
    if !is_update {
        check_no_foreign_data(&settings, installed.as_ref())?;
    }
    check_server(&settings, is_update)
        .with_context(|| format!("cannot install {}", args.folder.display()))?;
    let data_dir = match &installed {
        Some(installed) if is_edited => &installed.data_dir,
        _ => &settings.data_dir,
    };
    let is_founding = args.new_cluster && !has_data(data_dir);
    let permit = args.folder.join(PERMIT_FILE);
    ensure!(
        !is_founding || permit.exists() || is_update && permits_founding(data_dir),
        "{} cannot found a cluster: it was installed before, or its cluster already exists. To \
         join that cluster, omit --new-cluster. If the cluster has never run, copy the folder \
         again. If all servers have lost their data, see \"Restoring\" in docs/guides/backups.md",
        args.folder.display()
    );

    prepare_settings_folder(&target, owner)?;
    // The writer would keep an earlier marker in the data directory, in a folder that root owns.
    files::remove(&data_dir.join(NEW_CLUSTER_FILE))?;
    if !is_edited {
        files.push((SERVER_FILE.into(), text.clone()));
    }
    files.push((UNEDITED_SERVER_FILE.into(), text));
    let writer = Writer::for_service(&target, owner);
    writer.write(&files)?;
    if is_founding {
        let marker = (NEW_CLUSTER_FILE.into(), new_cluster_text());
        Writer::for_service(data_dir, owner).write(&[marker])?;
    }
    if is_founding || has_data(data_dir) {
        files::remove(&permit)?;
    }
    println!("Installed {} in {}.", args.folder.display(), target.display());
    writer.report_replaced();
    if is_edited {
        println!("Kept your edited {SERVER_FILE}. The folder's is now {UNEDITED_SERVER_FILE}.");
    }
    warn_if_server_can_read_root_key(&target);
    print_next_steps(args, data_dir);
    Ok(())
}

fn read_settings(args: &InstallArgs, folder: &Path) -> Result<ConfigFile> {
    let mut settings = ConfigFile::read(&folder.join(SERVER_FILE))?;
    // A relative path would mean another directory once the file is installed.
    ensure!(
        !settings.data_dir.starts_with(folder) && settings.data_dir.is_absolute(),
        "data-dir in {} must be an absolute path outside that folder",
        folder.join(SERVER_FILE).display()
    );
    settings.data_dir = args.locate(&settings.data_dir);
    Ok(settings)
}

/// An unreadable directory may have data.
fn has_data(data_dir: &Path) -> bool {
    !matches!(read_identity(data_dir), Ok(None)) || holds_etcd_data(data_dir)
}

/// The server's own data may exist without its settings, after the system was reinstalled.
fn check_no_foreign_data(settings: &ConfigFile, installed: Option<&ConfigFile>) -> Result<()> {
    for data_dir in installed.into_iter().chain([settings]).map(|it| &it.data_dir) {
        let stored = read_identity(data_dir)
            .with_context(|| format!("cannot identify the data in {}", data_dir.display()))?;
        let is_own = stored.is_some_and(|identity| is_described_by(settings, &identity));
        ensure!(
            is_own || !has_data(data_dir),
            "{} holds the data of another server. Check that this is the right folder and the \
             right machine. To reuse the machine, stop that server and move its data away",
            data_dir.display()
        );
    }
    Ok(())
}

/// Whether a data directory has the token and the peer address in `settings`.
fn is_described_by(settings: &ConfigFile, identity: &Identity) -> bool {
    let cluster = derived_id(settings.cluster_token.as_deref().unwrap_or_default(), "");
    let stored = identity.members.info(identity.member).map_or(&[][..], |it| &it.peer_addresses);
    let mut own = settings.members.iter().filter(|member| settings.is_own(member));
    IdSalt::between(cluster, identity.cluster.0).is_some()
        && own.any(|own| stored.iter().any(|address| without_scheme(address) == own.peer))
}

/// Checks the settings and the certificates. A first installation also checks the addresses, which
/// shows a folder with an IP address on the wrong machine. A host name may lead through NAT.
fn check_server(settings: &ConfigFile, is_update: bool) -> Result<()> {
    let config = Bootstrap::new(settings.clone())?.resolve()?.config;
    kvraft_server::check_files(&config)?;
    if !is_update {
        kvraft_server::check_machine(&config)?;
    }
    Ok(())
}

fn print_next_steps(args: &InstallArgs, data_dir: &Path) {
    if has_data(data_dir) {
        println!(
            "A running server uses the certificates at once, and new settings after a restart."
        );
        return;
    }
    if args.new_cluster {
        println!("The cluster forms once all its servers run. Start this one within an hour:");
    } else if args.folder.join(PERMIT_FILE).exists() {
        println!("If this is the cluster's first set-up, run this before you start the server:");
        println!("  sudo kvraft init install {} --new-cluster", argument(&args.folder));
        println!("Otherwise, the server joins its running cluster. Next:");
    } else {
        println!("The server has no data, and joins its running cluster. Next:");
    }
    println!("  sudo systemctl enable --now kvraft");
}

fn install_admin(args: &InstallArgs) -> Result<()> {
    ensure!(!args.new_cluster, "--new-cluster applies only to a server's folder");
    let target = args.settings_folder();
    let owner = find_owner(args.owner.as_deref().unwrap_or(BACKUP_USER))?;
    let files = args.read_files(&ADMIN_FILES, ADMIN)?;
    let unit = read(&args.folder.join(UNIT_FILE))?;
    check_root_certificate(&args.folder)?;
    let unit_path = args.locate("/etc/systemd/system").join(UNIT_FILE);
    let installed_unit = read_optional(&unit_path)?;
    let endpoints = read(&args.folder.join(ENDPOINTS_FILE))?;
    let installed = read_optional(&target.join(ADMIN).join(ENDPOINTS_FILE))?.unwrap_or_default();
    ensure!(
        installed_unit.is_none() || installed.lines().next() == endpoints.lines().next(),
        "{} backs up another cluster. To replace that backup, stop it and move the unit away",
        unit_path.display()
    );

    prepare_settings_folder(&target, owner)?;
    let writer = Writer::for_service(&target, owner);
    writer.write(&files)?;
    if installed_unit.is_none() {
        Writer::new(files::parent_of(&unit_path)).write(&[(UNIT_FILE.into(), unit.clone())])?;
        fs::set_permissions(&unit_path, Permissions::from_mode(0o644))?;
    }
    println!("Installed {} in {}.", args.folder.display(), target.join(ADMIN).display());
    writer.report_replaced();
    warn_if_server_can_read_root_key(&target);
    if installed_unit.as_ref().is_some_and(|installed| *installed != unit) {
        println!("Kept {}, which differs from the folder's unit.", unit_path.display());
    }
    if installed_unit.is_none() {
        println!("Next:\n  sudo systemctl enable --now kvraft-backup");
    } else if installed == endpoints {
        println!("A running backup uses the certificates at once.");
    } else {
        println!("The endpoints have changed. Next:\n  sudo systemctl restart kvraft-backup");
    }
    Ok(())
}

/// The server and the backup share this folder, so a new one belongs to neither of their users.
fn prepare_settings_folder(path: &Path, owner: Owner) -> Result<()> {
    let failed = || format!("cannot create {}", path.display());
    if !path.exists() {
        fs::create_dir_all(path).with_context(failed)?;
        fs::set_permissions(path, Permissions::from_mode(0o755)).with_context(failed)?;
        files::sync_parent(path).with_context(failed)?;
    }
    let folder = path.metadata().with_context(failed)?;
    let search_bit = if folder.uid() == owner.user {
        0o100
    } else if folder.gid() == owner.group {
        0o010
    } else {
        0o001
    };
    ensure!(
        folder.mode() & search_bit != 0,
        "the service's user cannot enter {}: give that folder the mode 0755",
        path.display()
    );
    Ok(())
}

/// The keys have one owner only if `--owner` has chosen that.
fn warn_if_server_can_read_root_key(settings_folder: &Path) {
    if let Ok(server_key) = settings_folder.join("peer.key").metadata()
        && let Ok(root_key) = settings_folder.join(ADMIN).join("root.key").metadata()
        && server_key.uid() == root_key.uid()
    {
        eprintln!(
            "warning: this machine's server can read root's key; run the backup as another user"
        );
    }
}

fn check_root_certificate(folder: &Path) -> Result<()> {
    let tls = TlsSettings {
        trusted_ca_file: Some(folder.join("ca.crt")),
        cert_file: Some(folder.join("root.crt")),
        key_file: Some(folder.join("root.key")),
        ..TlsSettings::default()
    };
    // This checks that the key belongs to the certificate.
    Connector::new(&tls, &[])?;
    match own_certificate_problems(&tls, &[Purpose::Client], &[])?.first() {
        Some(problem) => bail!("cannot install {}: {problem}", folder.display()),
        None => Ok(()),
    }
}

/// Uses `id`, because users may also be defined outside `/etc/passwd`.
fn find_owner(name: &str) -> Result<Owner> {
    let find = |flag| -> Result<u32> {
        let output = Command::new("id").args([flag, "--", name]).output();
        let output = output.context("cannot run the program id")?;
        ensure!(
            output.status.success(),
            "the user {name:?} does not exist: install kvraft's package, or set --owner"
        );
        Ok(String::from_utf8_lossy(&output.stdout).trim().parse()?)
    };
    Ok(Owner { user: find("-u")?, group: find("-g")? })
}
