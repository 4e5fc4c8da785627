//! Runs a cluster in this process, as an embedding program does.

use kvraft_bootstrap::{Bootstrap, Error, Origin};
use kvraft_client::{Client, proto::etcdserverpb::Member};
use kvraft_ports::free_address;
use kvraft_server::{ConfigFile, Server, ServerConfig};
use kvraft_wait::{TEST_TIME_MAX, apply, bounded_test, until};

#[apply(bounded_test)]
async fn server_joins_becomes_a_voter_and_restarts_with_the_same_settings() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let first = ServerConfig::alone(directory.join("a"), free_address(), free_address());
    let founder = Bootstrap::new(ConfigFile::from(&first)).unwrap().start().await.unwrap();
    let client = free_address();
    let peer = free_address();
    let mut settings = ConfigFile::parse(&format!(
        "name = 'b'\ndata-dir = {:?}\nlisten-client = '{client}'\nlisten-peer = '{peer}'\n\
         join = ['{}']",
        directory.join("b"),
        founder.server().local_addr()
    ))
    .unwrap();
    let start = |settings: &ConfigFile| Bootstrap::new(settings.clone()).unwrap().start();
    let joined = start(&settings).await.unwrap();

    let client = Client::builder().endpoints([client.to_string()]);
    let client = client.request_timeout(TEST_TIME_MAX).build().unwrap();
    let is_voter = |member: &Member| member.name == "b" && !member.is_learner;
    until(async || client.member_list().await.is_ok_and(|it| it.members.iter().any(is_voter)))
        .await;
    client.put("key", "value").await.unwrap();
    joined.run_until(async {}).await.unwrap();

    assert_eq!(Bootstrap::new(settings.clone()).unwrap().resolve().unwrap().origin, Origin::Data);
    let restarted = start(&settings).await.unwrap();
    assert_eq!(client.get("key").await.unwrap().unwrap().value, "value");
    let data_dir = directory.join("c");
    let listen_client = free_address();
    let listen_peer = free_address();
    let namesake = ConfigFile { data_dir, listen_client, listen_peer, ..settings.clone() };
    assert!(matches!(start(&namesake).await, Err(Error::JoinRejected(_))));
    let mut spare = ConfigFile { name: Some("c".to_owned()), ..namesake };
    let mut restoring = Bootstrap::new(spare.clone()).unwrap();
    restoring.options.set("restore-from", "a.db").unwrap();
    assert!(matches!(restoring.start().await, Err(Error::JoinRejected(_))));
    spare.cluster_token = Some("other".to_owned());
    assert!(matches!(start(&spare).await, Err(Error::JoinRejected(_))));
    client.auth().user_add("root", "secret").await.unwrap();
    client.auth().user_grant_role("root", "root").await.unwrap();
    client.auth().enable().await.unwrap();
    spare.cluster_token = None;
    let Err(Error::JoinRejected(error)) = start(&spare).await else { panic!("not rejected") };
    assert!(format!("{error:#}").contains("log in with --user"), "{error:#}");
    restarted.run_until(async {}).await.unwrap();

    settings.join = Vec::new();
    settings.cluster = Some(77);
    assert!(matches!(start(&settings).await, Err(Error::IdentityMismatch(_))));
    founder.run_until(async {}).await.unwrap();
}

#[apply(bounded_test)]
async fn start_that_would_skip_a_requested_restore_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let mut config =
        ServerConfig::alone(directory.path().join("a"), free_address(), free_address());
    for (key, expected) in
        [("restore-from", "`Bootstrap::restore`"), ("restore-revision", "needs restore-from")]
    {
        let mut bootstrap = Bootstrap::new(ConfigFile::from(&config)).unwrap();
        bootstrap.options.set(key, "7").unwrap();
        let error = bootstrap.start().await.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
    config.options.set("restore-from", "a.db").unwrap();
    let started = Server::start(config.clone(), None).await;
    assert!(started.err().unwrap().to_string().contains("`Bootstrap::restore`"));
    assert!(!config.data_dir.exists());
}
