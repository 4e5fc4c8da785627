//! Tests of the conversions to etcd's messages and errors.

use kvraft_base::{MemberId, Members};
use kvraft_raft::{Refusal, TransferError};
use kvraft_replica::policy::MemberRejection::*;
use tonic::Code;

use super::{Schemes, View, not_transferred, peer_addresses, rejected};
use crate::config::MemberConfig;

const HTTP: Schemes = Schemes { peer: "http", client: "http" };

/// A URL has the member's own scheme if it has one, and this server's otherwise.
#[test]
fn members_are_listed_with_urls() {
    let client = ["a:1", "https://proxy:443"].map(str::to_owned).to_vec();
    let mut draft = Members::new([MemberId(1)]).unwrap().draft();
    draft.infos.entry(MemberId(1)).or_default().client_addresses = client;
    let members = draft.finish().unwrap();
    let view = View { members: &members, configured: &[], schemes: HTTP };
    assert_eq!(view.describe(MemberId(1)).client_ur_ls, ["http://a:1", "https://proxy:443"]);
}

#[test]
fn transient_rejections_have_the_codes_and_texts_that_clients_expect() {
    let failed = Refusal::Transfer(TransferError::Failed(MemberId(3)));
    let not_leader = Refusal::NotLeader { leader: Some(MemberId(3)) };
    for (status, code, text) in [
        (
            rejected(NotEnoughStarted),
            Code::FailedPrecondition,
            "re-configuration failed due to not enough started members",
        ),
        (not_transferred(not_leader), Code::FailedPrecondition, "not leader"),
        (
            not_transferred(failed),
            Code::Unavailable,
            "request timed out, leader transfer took too long",
        ),
    ] {
        assert_eq!((status.code(), status.message()), (code, &*format!("etcdserver: {text}")));
    }
    let status = rejected(Leader(Refusal::TermNotCommitted));
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(status.metadata().get(kvraft_proto::METADATA_OUTCOME).unwrap(), "failed");
}

/// Missing member information is taken from the configuration.
#[test]
fn configured_members_supply_missing_info() {
    let members = Members::new([MemberId(1)]).unwrap();
    let configured = [MemberConfig {
        id: MemberId(1),
        name: String::new(),
        peer: "h1:1".into(),
        client: "h1:2".into(),
    }];
    let view = View { members: &members, configured: &configured, schemes: HTTP };
    let member = view.describe(MemberId(1));
    assert_eq!(member.name, "server-1");
    assert_eq!(member.peer_ur_ls, ["http://h1:1"]);
    assert_eq!(member.client_ur_ls, ["http://h1:2"]);
    assert!(!member.is_learner);
    let member = View { schemes: Schemes::new(true, false), ..view }.describe(MemberId(1));
    assert_eq!((&*member.peer_ur_ls[0], &*member.client_ur_ls[0]), ("https://h1:1", "http://h1:2"));
}

/// URLs are http or https, with a host, a port and nothing else.
#[test]
fn urls_are_checked() {
    let read = |urls: &[&str]| {
        peer_addresses(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>())
            .map_err(|status| (status.code(), status.message().to_owned()))
    };
    assert_eq!(read(&["http://b:2", " http://a:1", "http://b:2"]).unwrap(), ["a:1", "b:2"]);
    assert_eq!(read(&["https://a:1"]).unwrap(), ["a:1"]);
    assert_eq!(read(&["http://[::1]:2380"]).unwrap(), ["[::1]:2380"]);
    let long = format!("http://{}:1", "x".repeat(300));
    for bad in [
        "",
        "a:1",
        "http://a",
        "http://a:",
        "http://:1",
        "http://a:1/",
        "ftp://a:1",
        "http://a:x",
        "http://a:0",
        "http://a b:1",
        "http://::1:1",
        "http://u@h:1",
        &long,
    ] {
        let error = read(&[bad]).expect_err(bad);
        let text = "etcdserver: given member URLs are invalid".to_owned();
        assert_eq!(error, (Code::InvalidArgument, text), "{bad}");
    }
    assert!(read(&[]).is_err());
}
