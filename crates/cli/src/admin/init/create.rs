//! Creates a cluster's folder. It appears atomically, with all its files.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt as _,
    path::Path,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use kvraft_base::limits::VOTERS_MAX;

use super::{
    argument, authority,
    cluster::{ADMIN, Cluster, PERMIT_FILE, PLAN_FILE, Plan},
    files::{parent_of, sync_parent},
    print_copy_commands,
    server::{Server, parse_name},
};

const PERMIT: &str = "This file allows the first installation to found the cluster.\n";

pub(super) fn run(folder: &Path, servers: Vec<Server>) -> Result<()> {
    ensure!(servers.len() <= VOTERS_MAX, "a cluster has at most {VOTERS_MAX} voting servers");
    for (at, server) in servers.iter().enumerate() {
        servers[..at].iter().try_for_each(|earlier| earlier.check_beside(server))?;
    }
    let shown = argument(folder);
    if folder.join(PLAN_FILE).exists() {
        let existing = Cluster::open(folder)?.plan.servers;
        ensure!(
            existing.len() == servers.len() && servers.iter().all(|it| existing.contains(it)),
            "{shown} already holds a cluster with other servers. Choose another folder, or add a \
             server with `kvraft init add {shown} NAME=HOST`"
        );
        println!("{shown} already holds this cluster's files, and is unchanged.");
    } else {
        create(folder, servers.clone())?;
        println!("Created {shown}. Keep a private copy of it: it holds the keys of the CAs.");
    }
    if servers.iter().all(|server| folder.join(&server.name).join(PERMIT_FILE).exists()) {
        print_next_steps(folder, &servers);
    }
    Ok(())
}

fn create(folder: &Path, servers: Vec<Server>) -> Result<()> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let name = parse_name(&name)
        .map_err(|error| anyhow!("the folder's name {name:?} cannot name a cluster: {error}"))?;
    let is_free = !folder.exists() || folder.read_dir().is_ok_and(|mut it| it.next().is_none());
    ensure!(is_free, "{} is neither new nor empty: choose another folder", folder.display());

    let failed = || format!("cannot create {}", folder.display());
    let mut builder = tempfile::Builder::new();
    builder.prefix(".kvraft-init-").permissions(Permissions::from_mode(0o700));
    let mut staging = builder.tempdir_in(parent_of(folder)).with_context(failed)?;
    let nonce = u32::try_from(kvraft_server::random_u64() >> 32).expect("32 bits are left");
    let plan = Plan { name, nonce, ca: 1, old_ca: None, servers };
    let cluster = Cluster::lock(staging.path(), || Ok(plan))?;
    cluster.writer.write(&authority::generate(&cluster.folder, &cluster.plan)?)?;
    let mut files = cluster.machine_files()?;
    let permit = |server: &Server| (Path::new(&server.name).join(PERMIT_FILE), PERMIT.to_owned());
    files.extend(cluster.plan.servers.iter().map(permit));
    cluster.writer.write(&files)?;
    cluster.save_plan()?;
    // This fails if another command has filled the folder meanwhile.
    fs::rename(staging.path(), folder).with_context(failed)?;
    staging.disable_cleanup(true);
    sync_parent(folder).with_context(failed)
}

fn print_next_steps(folder: &Path, servers: &[Server]) {
    let shown = argument(folder);
    println!("\nCopy each server's folder to its machine:");
    print_copy_commands(folder, servers);
    println!("On each server's machine, with the server's name:");
    println!("  sudo kvraft init install {} --new-cluster", servers[0].name);
    println!("  sudo systemctl enable --now kvraft");
    println!("Then, on this machine, check the cluster and install the backup:");
    println!("  eval \"$(kvraft init env {shown})\"");
    println!("  kvraft status");
    println!("  sudo kvraft init install {}", argument(&folder.join(ADMIN)));
}
