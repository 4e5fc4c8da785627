//! Tests that actions use the log format of KVRaft (Go).

use super::*;

fn written(action: &Action) -> String {
    let (tag, body) = action.to_parts();
    assert_eq!(Action::from_parts(&tag, &body).as_ref(), Some(action), "{tag} must round-trip");
    format!("{tag} {body}")
}

/// Names and fields match older traces, including the token quirks.
#[test]
fn bodies_match_the_go_format() {
    assert_eq!(written(&Action::CoordStart {}), "CoordStart {}");
    assert_eq!(written(&Action::NoOpRequest {}), "NoOpRequest {}");
    let start = |cluster_id| written(&Action::ServerStart { server_id: 1, cluster_id });
    assert_eq!(start(None), "ServerStart {\"ServerId\":1}");
    assert_eq!(start(Some(7)), "ServerStart {\"ServerId\":1,\"ClusterId\":7}");
    let view = Action::NewClusterView { view: "AgM=".into() };
    assert_eq!(written(&view), "NewClusterView {\"View\":\"AgM=\"}");
    let id = "1".to_owned();
    let put = Action::Put {
        client_id: id,
        op_id: 27,
        key: "k13".into(),
        value: "val13".into(),
        session: None,
    };
    assert_eq!(written(&put), r#"Put {"ClientId":"1","OpId":27,"Key":"k13","Value":"val13"}"#);
    let client_info = ClientInfo { client_id: "1".into(), op_id: 27, session: None };
    let command =
        Command { kind: Kind::Number(1), key: "k13".into(), val: "val13".into(), client_info };
    let request = AppendRequest {
        term: 1,
        leader_id: 1,
        prev_log_index: 26,
        prev_log_term: 1,
        entries: vec![Entry { term: 1, command, index: 27 }],
        leader_commit: 26,
        token: Some(String::new()),
        to: None,
    };
    assert_eq!(
        written(&Action::AppendEntriesRequestSent(request)),
        "AppendEntriesRequestSent {\"Term\":1,\"LeaderId\":1,\"PrevLogIndex\":26,\
         \"PrevLogTerm\":1,\"Entries\":[{\"Term\":1,\"Command\":{\"Kind\":1,\"Key\":\"k13\",\
         \"Val\":\"val13\",\"ClientInfo\":{\"ClientId\":\"1\",\"OpId\":27}},\"Index\":27}],\
         \"LeaderCommit\":26,\"Token\":\"\"}"
    );
    let response = AppendResponse { term: 1, success: true, ..AppendResponse::default() };
    assert_eq!(
        written(&Action::AppendEntriesResponseSent(response)),
        r#"AppendEntriesResponseSent {"Term":1,"Success":true,"Token":null}"#
    );
}

#[test]
fn entries_of_all_formats_have_the_same_text() {
    let text = |json: &str| serde_json::from_str::<Command>(json).unwrap().text();
    assert_eq!(text(r#"{"Kind":0,"Key":"","Val":""}"#), "No-Op");
    let older = r#"{"Kind":4,"Key":"","Val":"Txn(Put(k,v)) session=2 op=1",
        "ClientInfo":{"ClientId":"2","OpId":1}}"#;
    assert_eq!(text(older), "Txn(Put(k,v))");
    let deletion = r#"{"Kind":"Delete","Key":"a session=1","Val":"DeleteRange(a session=1)"}"#;
    assert_eq!(text(deletion), "DeleteRange(a session=1)");
    assert_eq!(text(r#"{"Kind":2,"Key":"k","Val":""}"#), "Get(k)");
    assert_eq!(text(r#"{"Kind":"Get","Key":"k","Val":""}"#), "Get(k)");
    let described = serde_json::to_string(&Command::described("Compact(7)".into())).unwrap();
    assert_eq!(described, r#"{"Kind":"Compact","Key":"","Val":"Compact(7)"}"#);
}

#[test]
fn views_of_all_formats_are_readable() {
    assert_eq!(readable_view("AgME"), "2, 3, 4");
    for view in ["2, 3, 4", "2", "1234", ""] {
        assert_eq!(readable_view(view), view);
    }
}

/// The client has the older format, and the server the current one.
#[test]
fn operation_has_one_id_in_both_formats() {
    let id = |tag, client: &str| {
        let body = format!(r#"{{{client},"OpId":1,"Key":"k","Value":"v"}}"#);
        Action::from_parts(tag, &body).unwrap().operation()
    };
    let older = id("Put", r#""ClientId":"2""#).unwrap();
    assert_eq!(id("PutCommitted", r#""ClientId":"client1","Session":2"#).unwrap(), older);
    assert_ne!(id("PutCommitted", r#""ClientId":"client1","Session":7"#).unwrap(), older);
    assert_eq!(id("PutCommitted", r#""ClientId":"client1","Session":0"#), None);
}

#[test]
fn null_lists_and_missing_fields_are_accepted() {
    let body = r#"{"Term":1,"LeaderId":2,"PrevLogIndex":0,"PrevLogTerm":0,"Entries":null,
                   "LeaderCommit":0,"Token":"","Unheard":[1]}"#;
    let Some(Action::AppendEntriesRequestRecvd(request)) =
        Action::from_parts("AppendEntriesRequestRecvd", body)
    else {
        panic!("the request was not parsed");
    };
    assert_eq!((request.leader_id, request.entries.len()), (2, 0));
    let leader = Action::from_parts("BecameLeader", r#"{"ServerId":2}"#);
    assert_eq!(leader, Some(Action::BecameLeader { server_id: 2, term: None }));
}

#[test]
fn unknown_or_malformed_actions_parse_as_none() {
    assert_eq!(Action::from_parts("Unheard", "{}"), None);
    assert_eq!(Action::from_parts("Put", "[]"), None);
    assert_eq!(Action::from_parts("Put", &"[".repeat(100_000)), None);
    assert_eq!(Action::from_parts("\":1}", "{}"), None);
    assert_eq!(Action::from_parts("", "{}"), None);
}
