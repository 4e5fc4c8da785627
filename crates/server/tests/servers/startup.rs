//! A `Starter` takes the ids of a running cluster, and replaces a member that has lost its data.

use std::{fs, path::Path};

use futures::future::join_all;
use kvraft_proto::etcdserverpb::kv_client::KvClient;
use kvraft_server::{ConfigFile, IdSalt, Server, ServerConfig, Starter};
use kvraft_wait::soon;

use super::{
    apply, bounded_test, cluster_configs, connect, put_request, range_request, run_majority,
    stop_all,
};

/// The settings of three initial members, whose ids are derived from a token.
fn files(directory: &Path, auto_rejoin: bool) -> Vec<ConfigFile> {
    let file = |config: &ServerConfig| {
        let mut file = ConfigFile::from(config);
        file.member = None;
        file.name = Some(format!("m{}", config.member));
        file.cluster = None;
        file.cluster_token = Some("token".to_owned());
        file.members.iter_mut().for_each(|member| member.id = None);
        ConfigFile { auto_rejoin, ..file }
    };
    cluster_configs(directory, 3).iter().map(file).collect()
}

fn unsalted(file: &ConfigFile) -> ServerConfig {
    file.clone().resolve().unwrap()
}

fn salted(file: &ConfigFile) -> ServerConfig {
    let mut file = file.clone();
    IdSalt::of_new_cluster(&file).apply(&mut file);
    file.resolve().unwrap()
}

async fn put(server: &Server) {
    soon(async || KvClient::new(connect(server)).put(put_request("k", "v")).await.ok()).await;
}

async fn assert_has_key(server: &Server) {
    let read = soon(async || KvClient::new(connect(server)).range(range_request("k")).await.ok());
    assert_eq!(read.await.into_inner().count, 1);
}

async fn start(file: &ConfigFile, config: ServerConfig) -> (Server, Starter) {
    let mut starter = Starter::new(file, config);
    (starter.start().await.unwrap(), starter)
}

/// Waits until `server` must restart, stops it, and prepares the next start.
async fn stop_for_restart(server: Server, starter: &mut Starter) {
    let restart = starter.monitor(&server).await;
    server.stop().await;
    assert!(starter.resume(restart).await.unwrap());
}

#[apply(bounded_test)]
async fn founder_takes_the_ids_of_a_cluster_with_another_salt() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(directory.path(), false);
    let expected = unsalted(&files[2]);
    let (early, mut starter) = start(&files[2], salted(&files[2])).await;
    assert_ne!(starter.config().cluster, expected.cluster);

    let others = run_majority(&[unsalted(&files[0]), unsalted(&files[1])]).await;
    stop_for_restart(early, &mut starter).await;
    assert_eq!(
        (starter.config().cluster, starter.config().member),
        (expected.cluster, expected.member)
    );
    let server = starter.start().await.unwrap();
    put(&others[0]).await;
    assert_has_key(&server).await;
    stop_all(others.into_iter().chain([server])).await;
}

#[apply(bounded_test)]
async fn founder_with_a_used_directory_joins_after_its_files_are_moved_away() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(directory.path(), false);
    let (early, mut starter) = start(&files[2], salted(&files[2])).await;
    let own_cluster = starter.config().cluster;
    let others = run_majority(&[unsalted(&files[0]), unsalted(&files[1])]).await;
    fs::write(starter.config().data_dir.join("table.damaged"), "").unwrap();
    stop_for_restart(early, &mut starter).await;
    assert_eq!(starter.config().cluster, own_cluster);

    fs::rename(&starter.config().data_dir, directory.path().join("away")).unwrap();
    fs::create_dir(&starter.config().data_dir).unwrap();
    let (mut server, mut starter) = start(&files[2], starter.config().clone()).await;
    // A start waits only briefly for the responses of the peers.
    if starter.config().cluster == own_cluster {
        stop_for_restart(server, &mut starter).await;
        server = starter.start().await.unwrap();
    }
    assert_eq!(starter.config().cluster, unsalted(&files[2]).cluster);
    put(&others[0]).await;
    assert_has_key(&server).await;
    stop_all(others.into_iter().chain([server])).await;
}

#[apply(bounded_test)]
async fn auto_rejoin_replaces_a_lost_member_and_then_its_outdated_volume() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(directory.path(), true);
    let start = async |file: &ConfigFile| start(file, unsalted(file)).await;
    let mut started = join_all(files.iter().map(start)).await;
    put(&started[0].0).await;
    // A founder that has no entry yet could not vote once the third member is lost.
    for (server, ..) in &started {
        assert_has_key(server).await;
    }
    let (server, starter) = started.pop().unwrap();
    let first = starter.config();
    server.stop().await;

    let volume = directory.path().join("volume");
    fs::rename(&first.data_dir, &volume).unwrap();
    let (server, starter) = start(&files[2]).await;
    let second = starter.config();
    assert!(second.member > first.member);
    server.stop().await;

    fs::remove_dir_all(&first.data_dir).unwrap();
    fs::rename(&volume, &first.data_dir).unwrap();
    let (server, mut starter) = start(&files[2]).await;
    stop_for_restart(server, &mut starter).await;
    assert!(starter.config().member > second.member);
    let server = starter.start().await.unwrap();
    assert_has_key(&server).await;
    server.stop().await;

    let mut config = starter.config().clone();
    let third = config.member;
    config.members.retain(|member| member.id == third);
    fs::remove_dir_all(&starter.config().data_dir).unwrap();
    let mut starter = Starter::new(&files[2], config);
    assert!(!starter.has_peer_settings());
    starter.add_peers(first.peer_addresses().into_values());
    starter.require_configured_cluster(&ConfigFile { cluster: Some(9), ..files[2].clone() });
    assert!(starter.replace().await.unwrap_err().is_refusal());
    starter.require_configured_cluster(&files[2]);
    starter.replace().await.unwrap();
    assert!(starter.config().member > third);
    stop_all(started.into_iter().map(|(server, ..)| server)).await;
}
