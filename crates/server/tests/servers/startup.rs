//! Tests of `Founder` and `Rejoiner`, which programs that embed the server call directly.

use std::{fs, path::Path};

use futures::future::join_all;
use kvraft_proto::etcdserverpb::kv_client::KvClient;
use kvraft_server::{ConfigFile, Founder, IdSalt, Rejoiner, Server, ServerConfig};
use kvraft_wait::soon;

use super::{
    apply, bounded_test, cluster_configs, connect, put_request, range_request, run, run_majority,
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

#[apply(bounded_test)]
async fn founder_takes_the_ids_of_a_cluster_with_another_salt() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(directory.path(), false);
    let founder = Founder::new(&files[2]).unwrap();
    let mut config = salted(&files[2]);
    let expected = unsalted(&files[2]);
    assert_ne!(config.cluster, expected.cluster);

    let early = run(&config).await;
    let others = run_majority(&[unsalted(&files[0]), unsalted(&files[1])]).await;
    let cluster = founder.find_cluster(&early, &config).await.unwrap();
    early.stop().await;
    let mut late = ServerConfig { data_dir: directory.path().join("late"), ..config.clone() };
    soon(async || {
        founder.prepare(&mut late).await.ok()?;
        (late.cluster == cluster).then_some(())
    })
    .await;
    founder.adopt(&mut config, cluster).unwrap();
    for config in [&config, &late] {
        assert_eq!((config.cluster, config.member), (expected.cluster, expected.member));
    }
    let server = run(&config).await;
    put(&others[0]).await;
    assert_has_key(&server).await;
    stop_all(others.into_iter().chain([server])).await;
}

#[apply(bounded_test)]
async fn founder_with_a_used_directory_joins_after_its_files_are_moved_away() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(directory.path(), false);
    let founder = Founder::new(&files[2]).unwrap();
    let mut config = salted(&files[2]);
    let own_cluster = config.cluster;
    let early = run(&config).await;
    let others = run_majority(&[unsalted(&files[0]), unsalted(&files[1])]).await;
    let cluster = founder.find_cluster(&early, &config).await.unwrap();
    early.stop().await;
    fs::write(config.data_dir.join("table.damaged"), "").unwrap();
    founder.adopt(&mut config, cluster).unwrap();
    assert_eq!(config.cluster, own_cluster);

    fs::rename(&config.data_dir, directory.path().join("away")).unwrap();
    fs::create_dir(&config.data_dir).unwrap();
    soon(async || {
        founder.prepare(&mut config).await.ok()?;
        (config.cluster == cluster).then_some(())
    })
    .await;
    let server = run(&config).await;
    put(&others[0]).await;
    assert_has_key(&server).await;
    stop_all(others.into_iter().chain([server])).await;
}

#[apply(bounded_test)]
async fn rejoiner_replaces_a_lost_member_and_then_its_outdated_volume() {
    let directory = tempfile::tempdir().unwrap();
    let files = files(directory.path(), true);
    let start = async |file: &ConfigFile| {
        let mut config = unsalted(file);
        let mut rejoiner = Rejoiner::new(file, &config);
        (rejoiner.start(&mut config).await.unwrap(), rejoiner, config)
    };
    let mut started = join_all(files.iter().map(start)).await;
    put(&started[0].0).await;
    // A founder that has no entry yet could not vote once the third member is lost.
    for (server, ..) in &started {
        assert_has_key(server).await;
    }
    let (server, _, first) = started.pop().unwrap();
    server.stop().await;

    let volume = directory.path().join("volume");
    fs::rename(&first.data_dir, &volume).unwrap();
    let (server, _, second) = start(&files[2]).await;
    assert!(second.member > first.member);
    server.stop().await;

    fs::remove_dir_all(&first.data_dir).unwrap();
    fs::rename(&volume, &first.data_dir).unwrap();
    let (server, mut rejoiner, mut config) = start(&files[2]).await;
    let loss = rejoiner.monitor(&server, &config).await;
    server.stop().await;
    assert!(rejoiner.recover(loss, &mut config).await.unwrap() && config.member > second.member);
    let server = rejoiner.start(&mut config).await.unwrap();
    assert_has_key(&server).await;
    server.stop().await;

    let third = config.member;
    config.members.retain(|member| member.id == third);
    fs::remove_dir_all(&config.data_dir).unwrap();
    let mut rejoiner = Rejoiner::new(&files[2], &config);
    assert!(!rejoiner.has_peer_settings());
    rejoiner.add_peers(first.peer_addresses().into_values());
    rejoiner.require_configured_cluster(&ConfigFile { cluster: Some(9), ..files[2].clone() });
    assert!(rejoiner.replace(&mut config).await.unwrap_err().is_refusal());
    rejoiner.require_configured_cluster(&files[2]);
    rejoiner.replace(&mut config).await.unwrap();
    assert!(config.member > third);
    stop_all(started.into_iter().map(|(server, ..)| server)).await;
}
