//! The client library's transaction builder and read-modify-write, on a real server.

use kvraft_client::{Client, Condition, Error, Operation};
use kvraft_wait::{apply, bounded_test};

use crate::nodes::{Node, TEST_TIME_MAX, client_builder, nodes, success};

fn start(name: &str) -> (Node, Client) {
    let mut node = nodes(name, 1).remove(0);
    node.start(&[]);
    let builder = client_builder(&node.client);
    (node, builder.exactly_once().build().unwrap())
}

#[apply(bounded_test)]
async fn each_condition_compares_its_field_and_selects_a_branch() {
    let (_node, client) = start("transaction-conditions");
    let lease = client.lease_grant(TEST_TIME_MAX).await.unwrap().id;
    let setup = client.transaction().then(Operation::put("true", ""));
    setup.then(Operation::put("false", "")).commit().await.unwrap();
    let put = client.transaction().then(Operation::put_with_lease("k", "m", lease));
    let created = put.clone().commit().await.unwrap().revision();
    let modified = put.commit().await.unwrap().revision();

    let cases = [
        (Condition::exists("k"), true),
        (Condition::exists("other"), false),
        (Condition::missing("k"), false),
        (Condition::missing("other"), true),
        (Condition::value("k").equals("m"), true),
        (Condition::value("k").differs_from("m"), false),
        (Condition::value("k").differs_from("a"), true),
        (Condition::value("other").differs_from("m"), false),
        (Condition::value("k").less_than("z"), true),
        (Condition::value("k").less_than("a"), false),
        (Condition::value("k").greater_than("z"), false),
        (Condition::version("k").equals(2), true),
        (Condition::create_revision("k").equals(created), true),
        (Condition::mod_revision("k").equals(modified), true),
        (Condition::lease("k").equals(lease), true),
    ];
    for (condition, holds) in cases {
        let outcome = client
            .transaction()
            .when(condition.clone())
            .when(Condition::exists("true"))
            .then(Operation::get("true"))
            .otherwise(Operation::get("false"))
            .commit()
            .await
            .unwrap();
        assert_eq!(outcome.succeeded(), holds, "{condition:?}");
        let keys: Vec<_> = outcome.found().map(|pair| pair.key.clone()).collect();
        assert_eq!(keys, [holds.to_string()]);
        assert_eq!(outcome.into_response().responses.len(), 1);
    }

    let deletion = client.transaction().then(Operation::delete("k")).then(Operation::get("k"));
    assert_eq!(deletion.commit().await.unwrap().found().count(), 0);
}

#[apply(bounded_test)]
async fn concurrent_updates_lose_no_increment() {
    let (_node, client) = start("update-concurrent");
    let increment = |old: Option<u32>| old.unwrap_or(0) + 1;
    // Each conflict means that another update has finished, so the default retries suffice.
    let tasks = (0..16).map(|_| tokio::spawn(client.update("k").apply(increment)));
    let results = futures::future::try_join_all(tasks).await.unwrap();
    let mut counts: Vec<_> = results.into_iter().map(Result::unwrap).collect();
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(1..=16));
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "16");
}

#[apply(bounded_test)]
async fn update_keeps_the_lease_and_writes_nothing_when_it_fails() {
    let (node, client) = start("update-failures");
    let lease = client.lease_grant(TEST_TIME_MAX).await.unwrap().id;
    client.transaction().then(Operation::put_with_lease("k", "a", lease)).commit().await.unwrap();
    client.update("k").try_apply(|_| Ok::<_, Error>("b".into())).await.unwrap();

    let invalid = client.update("k").apply(|_| 1).await;
    assert!(matches!(invalid, Err(Error::InvalidValue { .. })), "{invalid:?}");
    let pair = client.get("k").await.unwrap().unwrap();
    assert_eq!(pair.value, "b");
    assert_eq!(pair.lease, lease);

    let mut attempt_count = 0;
    let interfere = |_| {
        attempt_count += 1;
        success(&node.execute(&["put", "k", "theirs"]));
        "ours".to_owned()
    };
    let conflict = client.update("k").retries(2).apply(interfere).await;
    assert!(matches!(conflict, Err(Error::Conflict { .. })), "{conflict:?}");
    assert_eq!(attempt_count, 3);
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "theirs");
}
