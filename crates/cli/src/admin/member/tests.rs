//! Tests of member lookup and output.

use clap::Parser;
use kvraft_client::{
    Error,
    proto::etcdserverpb::{Member, ResponseHeader},
};

use super::{
    AddArgs, MemberArgs, MemberCommand, MemberReply, find, hint_if_unknown, start_command,
};
use crate::output::WriteOut;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    member: MemberArgs,
}

fn add(arguments: &str) -> AddArgs {
    let words = ["member", "add"].into_iter().chain(arguments.split(' '));
    match Line::try_parse_from(words).unwrap().member.action {
        MemberCommand::Add(args) => args,
        other => panic!("{other:?}"),
    }
}

fn member(id: u64, name: &str, port: u16) -> Member {
    Member {
        id,
        name: name.to_owned(),
        peer_ur_ls: vec![format!("http://10.0.0.{id}:{port}")],
        client_ur_ls: vec![format!("http://10.0.0.{id}:2379")],
        is_learner: false,
    }
}

fn members() -> Vec<Member> {
    vec![member(10, "x", 2380), member(11, "y", 2380), member(12, "a", 2380), member(13, "", 9)]
}

#[test]
fn member_is_found_by_unique_id_name_or_address() {
    let members = members();
    let id = |wanted: &str| find(&members, wanted).map(|member| member.id);
    assert_eq!(id("x").unwrap(), 10);
    assert_eq!(id("b").unwrap(), 11);
    assert_eq!(id("0xb").unwrap(), 11);
    assert_eq!(id("000b").unwrap(), 11);
    assert_eq!(id("10.0.0.12:2380").unwrap(), 12);
    assert_eq!(id("http://10.0.0.13:9").unwrap(), 13);
    let error = id("a").unwrap_err().to_string();
    assert_eq!(error, "\"a\" is ambiguous: it matches a (x), c (a); pass the id with 0x in front");
    assert_eq!(id("10.0.0.12:2379").unwrap(), 12);
    assert!(id("12").is_err(), "a short id is never decimal");
    let error = id("z").unwrap_err().to_string();
    assert!(
        error.ends_with("the members are a (x), b (y), c (a), d (10.0.0.13:9, not started)"),
        "{error}"
    );
    assert!(id("").is_err(), "the empty name matches no member");
}

#[test]
fn responses_match_etcdctl() {
    let header = Some(ResponseHeader { cluster_id: 0xabc, member_id: 10, ..Default::default() });
    let text = |reply: &MemberReply, write_out| {
        String::from_utf8(reply.render(write_out).unwrap()).unwrap()
    };
    let mut list = members();
    list[1].is_learner = true;
    let reply = MemberReply::List { header, members: list[1..].to_vec() };
    assert_eq!(
        text(&reply, WriteOut::Simple),
        "b, started, y, http://10.0.0.11:2380, http://10.0.0.11:2379, true\n\
         c, started, a, http://10.0.0.12:2380, http://10.0.0.12:2379, false\n\
         d, unstarted, , http://10.0.0.13:9, http://10.0.0.13:2379, false\n"
    );
    let reply = MemberReply::List { header, members: list[1..2].to_vec() };
    assert_eq!(
        text(&reply, WriteOut::Json),
        "{\"header\":{\"cluster_id\":2748,\"member_id\":10},\"members\":[{\"ID\":11,\"name\":\"y\",\
         \"peerURLs\":[\"http://10.0.0.11:2380\"],\"clientURLs\":[\"http://10.0.0.11:2379\"],\
         \"isLearner\":true}]}\n"
    );
    let what = "removed from";
    let reply = MemberReply::Changed { what, id: 11, header, members: Vec::new() };
    assert_eq!(text(&reply, WriteOut::Simple), "Member b removed from cluster abc\n");
    let reply = MemberReply::LeaderMoved { header, from: 10, to: 11 };
    assert_eq!(text(&reply, WriteOut::Simple), "Leadership transferred from a to b\n");
    assert_eq!(
        text(&reply, WriteOut::Json),
        "{\"header\":{\"cluster_id\":2748,\"member_id\":10}}\n"
    );
}

#[test]
fn start_command_is_complete_for_addresses_and_host_names() {
    let args = add("d --peer http://10.0.0.4:2380 --endpoints 10.0.0.1:2379,b:2379");
    assert_eq!(
        start_command(&args, &members()).unwrap(),
        "kvraft server --join 10.0.0.1:2379,b:2379 --name d --data-dir d \
         --listen-client 10.0.0.4:2379 --listen-peer 10.0.0.4:2380"
    );
    let args = add("it's --peer d.example:99 --client 10.0.0.4:7 --learner");
    assert_eq!(
        start_command(&args, &members()[..2]).unwrap(),
        "kvraft server --join 10.0.0.10:2379,10.0.0.11:2379 --name 'it'\\''s' --data-dir 'it'\\''s' \
         --listen-client 10.0.0.4:7 --listen-peer 0.0.0.0:99 --advertise-peer d.example:99 --learner"
    );
    // A new server on this machine can reach the `--endpoints` given here, so `--join` uses them.
    let args = add("d --peer 127.0.0.1:2386 --endpoints localhost:2379");
    let start = start_command(&args, &members()).unwrap();
    assert!(start.starts_with("kvraft server --join localhost:2379 "), "{start}");
    for bad in ["member add d", "member add d --peer nowhere", "member add d --peer :1"] {
        assert!(Line::try_parse_from(bad.split(' ')).is_err(), "{bad}");
    }
}

#[test]
fn only_an_unknown_outcome_advises_listing_the_members() {
    let advises = |error| hint_if_unknown(error, " --user a").to_string().contains("list --user a");
    assert!(advises(Error::Unknown { endpoint: String::new(), cause: String::new() }));
    assert!(!advises(Error::Unavailable { endpoint: String::new(), cause: String::new() }));
}
