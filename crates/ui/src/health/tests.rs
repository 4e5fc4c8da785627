//! Tests the rules with invented responses. The tests of `kvraft status` cause real conditions.

use std::{sync::Arc, time::Instant};

use kvraft_client::proto::etcdserverpb::{Member, StatusResponse};
use kvraft_net::control::{ClusterStatus, ServerState, ServerStatus};

use crate::health::{
    ConnectionFlags, Examiner, LocalCluster, Metrics, Observation, Report,
    examiner::COMPARISON_INTERVAL,
};

fn member(id: u64) -> Member {
    let peer_ur_ls = vec![format!("http://host{id}:2380")];
    Member { id, name: format!("s{id}"), peer_ur_ls, ..Member::default() }
}

/// An etcd server that follows member 1.
fn etcd(id: u64, metrics: &str) -> Observation {
    let metrics = Metrics::parse(&format!("etcd_server_id{{server_id=\"{id}\"}} 1\n{metrics}"));
    let status = StatusResponse { leader: 1, raft_term: 1, ..StatusResponse::default() };
    Observation::new(member(id), status, Ok(Arc::new(metrics)))
}

fn kvraft(id: u64, metrics: &str) -> Observation {
    let mut server =
        etcd(id, &format!("kvraft_recent_sync_seconds 0\nkvraft_started_as_etcd 0\n{metrics}"));
    server.status.as_mut().unwrap().kvraft_version = "1".to_owned();
    server
}

fn examine(members: impl Into<Vec<Observation>>) -> Report {
    Examiner::new(ConnectionFlags::default()).examine(Instant::now(), members.into())
}

fn compare(before: [Observation; 3], now: [Observation; 3]) -> Report {
    let mut examiner = Examiner::new(ConnectionFlags::default());
    let first = examiner.examine(Instant::now(), before.into());
    assert!(first.is_provisional && first.findings.is_empty(), "{first:?}");
    let report = examiner.examine(Instant::now() + COMPARISON_INTERVAL, now.into());
    assert!(!report.is_provisional);
    report
}

/// The kind, the members and the command of each finding.
fn summary(report: &Report) -> Vec<String> {
    let findings = report.findings.iter();
    findings
        .map(|it| format!("{} [{}] {}", it.kind.name(), it.members.join(" "), it.command))
        .collect()
}

#[test]
fn member_lags_only_if_it_lacks_entries_that_were_committed_earlier() {
    let at = |id, index| {
        let metric = |name| format!("etcd_server_proposals_{name}_total {index}\n");
        kvraft(id, &(metric("applied") + &metric("committed")))
    };
    let before = || [at(1, 1000), at(2, 1000), at(3, 10)];
    let report = compare(before(), [at(1, 90_000), at(2, 1000), at(3, 999)]);
    assert_eq!(summary(&report), ["lagging [s3] kvraft top"]);
    assert_eq!(report.findings[0].cause, "s3 is 89001 entries and at least 2s behind.");
    let recreated = compare(before(), [at(1, 5), at(2, 5), at(3, 5)]);
    assert!(recreated.findings.is_empty());
}

#[test]
fn advice_for_etcd_needs_no_kvraft_server() {
    let at = |id, index| {
        let metric = |name| format!("etcd_server_proposals_{name}_total {index}\n");
        etcd(id, &(metric("applied") + &metric("committed")))
    };
    let members = || [at(1, 9), at(2, 9), at(3, 1)];
    assert_eq!(summary(&compare(members(), members())), ["lagging [s3] kvraft status"]);
    let report = examine([etcd(1, ""), Observation::failed(member(2), "refused", false)]);
    assert!(report.findings[0].advice.ends_with("restore a snapshot."), "{report:?}");
}

#[test]
fn added_member_that_never_started_is_advised_to_join() {
    let added = Member { name: String::new(), is_learner: true, ..member(2) };
    let report = examine([kvraft(1, ""), Observation::failed(added, "not started", false)]);
    assert_eq!(report.findings[0].command, "ssh host2 kvraft server --join ENDPOINTS FLAGS");
}

#[test]
fn cluster_command_is_advised_only_for_its_own_servers() {
    let down = Observation::failed(member(3), "refused", false);
    let mut members = vec![kvraft(1, ""), kvraft(2, ""), down];
    for Observation { member, .. } in &mut members {
        member.name = format!("server-{}", member.id);
        member.peer_ur_ls = vec![format!("http://127.0.0.{}:2380", member.id)];
    }
    let local = |number, state| {
        let client = ([127, 0, 0, 1], 1).into();
        let status = ClusterStatus {
            has_proxies: true,
            servers: vec![ServerStatus { number, client, state }],
            blocked: vec![(3, 1)],
            coordinator: None,
            tracing_server: None,
            message: String::new(),
        };
        Some(LocalCluster { base_port: 2379, status })
    };
    for (local, command) in [
        (None, "kvraft server FLAGS"),
        (local(1, ServerState::Running), "kvraft server FLAGS"),
        (local(3, ServerState::Down), "kvraft cluster restart server-3"),
        (local(3, ServerState::Paused), "kvraft cluster resume server-3"),
        (local(3, ServerState::Running), "kvraft cluster reconnect server-3"),
    ] {
        let mut examiner = Examiner::new(ConnectionFlags::default());
        examiner.set_local_cluster(local);
        assert_eq!(examiner.examine(Instant::now(), members.clone()).findings[0].command, command);
    }
    members[2].failure = Some(kvraft_client::diagnosis::OTHER_CLUSTER.to_owned());
    let mut examiner = Examiner::new(ConnectionFlags::default());
    examiner.set_local_cluster(local(3, ServerState::Running));
    assert_eq!(
        examiner.examine(Instant::now(), members).findings[0].command,
        "kvraft server FLAGS"
    );
}

#[test]
fn stalled_client_is_named() {
    let series = "kvraft_stalled_client_bytes{client=\"10.0.0.7:5\",connection=\"closed\"} 8000\n";
    let report = examine([kvraft(1, ""), kvraft(2, series), kvraft(3, "")]);
    assert_eq!(summary(&report), ["stalled-client [s2] kvraft top"]);
    assert!(report.findings[0].cause.contains("10.0.0.7:5 held"), "{report:?}");
}

#[test]
fn recent_syncs_of_etcd_outweigh_its_uptime() {
    let syncs = |id, slow: u32| {
        let bucket = |le, count| {
            format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{le}\"}} {count}\n")
        };
        etcd(id, &(bucket(0.002, 9000) + &bucket(0.5, 9000) + &bucket(1.0, 9000 + slow)))
    };
    // One slow sync is an outlier.
    let report = compare([1, 2, 3].map(|id| syncs(id, 0)), [syncs(1, 3), syncs(2, 1), syncs(3, 0)]);
    assert_eq!(summary(&report), ["slow-disk [s1] ssh host1 sudo systemctl stop etcd"]);
    assert_eq!(report.latencies[&1].sync_seconds, Some(0.75));
}

#[test]
fn advice_stops_no_server_if_all_disks_are_slow() {
    let report = examine([1, 2, 3].map(|id| kvraft(id, "kvraft_recent_sync_seconds 0.7")));
    assert_eq!(
        summary(&report),
        [1, 2, 3].map(|id| format!("slow-disk [s{id}] ssh host{id} iostat -x 1 9"))
    );
}

#[test]
fn slow_links_name_their_common_member_unless_the_heartbeat_allows_them() {
    let slow = |to: u64| format!("kvraft_recent_round_trip_seconds{{To=\"{to}\"}} 0.2\n");
    let with =
        |metrics: String| summary(&examine([kvraft(1, ""), kvraft(2, ""), kvraft(3, &metrics)]));
    assert_eq!(with(slow(2)), ["slow-link [s2 s3] ping -c 9 host3"]);
    assert_eq!(with(slow(1) + &slow(2)), ["slow-link [s3] ping -c 9 host3"]);
    assert!(with(slow(2) + "kvraft_heartbeat_interval_seconds 0.3").is_empty());
}

#[test]
fn members_that_cannot_be_examined_are_neither_down_nor_healthy() {
    let report = examine([
        kvraft(1, "etcd_network_active_peers{Local=\"1\",Remote=\"2\"} 1"),
        Observation::failed(member(2), "no route", false),
        Observation::failed(member(3), "permission denied", true),
        Observation::new(member(4), etcd(4, "").status.unwrap(), Ok(Arc::default())),
    ]);
    assert!(report.findings.is_empty(), "{report:?}");
    let expected = [
        "s2: no route, but its peers are connected to it",
        "s3: permission denied",
        "s4: cannot read /metrics: a proxy or another member responded",
    ];
    assert_eq!(report.unchecked, expected);
    assert_eq!(examine([]).unchecked.len(), 1);
}

#[test]
fn election_after_the_status_requests_is_not_a_lost_quorum() {
    let frozen = Observation::failed(member(1), "timed out", false);
    let report = examine([frozen, kvraft(2, "etcd_server_is_leader 1"), kvraft(3, "")]);
    let expected = [
        "member-down [s1] ssh host1 sudo systemctl restart kvraft",
        "no-fault-tolerance [] kvraft status",
    ];
    assert_eq!(summary(&report), expected);
}

#[test]
fn commands_never_contain_unsafe_or_ambiguous_names() {
    for name in ["a; reboot", "$(id)", "--help", "\x1b[2J", "", "s1", "2"] {
        let mut diverged = kvraft(3, "");
        diverged.member.name = name.to_owned();
        diverged.status.as_mut().unwrap().errors = vec!["memberID:3 alarm:CORRUPT".to_owned()];
        let report = examine([kvraft(1, ""), kvraft(2, ""), diverged]);
        let finding = &report.findings[0];
        assert_eq!(finding.command, "kvraft member remove 0x3");
        assert!(!finding.cause.contains(char::is_control), "{finding:?}");
    }
}

#[test]
fn unusual_prefix_is_shown_but_left_out_of_the_command() {
    let metric = |name| format!(r#"kvraft_prefix_{name}_bytes{{prefix="\"$x\\x1b"}} 9"#);
    let report = examine([kvraft(1, &[metric("used"), metric("quota")].join("\n"))]);
    assert_eq!(summary(&report), ["quota [] kvraft usage"]);
    assert!(report.findings[0].cause.contains(r#"under ""$x\x1b" take 9 B"#), "{report:?}");
}

#[test]
fn advice_for_a_full_etcd_follows_the_steps_of_its_recovery() {
    for (size, in_use, command) in [
        (100, 90, "kvraft usage"),
        (100, 10, "etcdctl defrag --cluster"),
        (10, 10, "etcdctl alarm disarm"),
    ] {
        let metrics = format!(
            "etcd_server_quota_backend_bytes 100\netcd_mvcc_db_total_size_in_use_in_bytes {in_use}"
        );
        let mut server = etcd(1, &metrics);
        let status = server.status.as_mut().unwrap();
        status.db_size = size;
        status.errors = vec!["memberID:1  alarm:NOSPACE ".to_owned()];
        assert_eq!(summary(&examine([server])), [format!("quota [s1] {command}")]);
    }
}

#[test]
fn history_is_not_reported_if_a_client_or_the_leader_compacts_it() {
    let count = |compacted: u32, more: &str| {
        let metrics = format!(
            "etcd_debugging_mvcc_current_revision 1e6\netcd_debugging_mvcc_keys_total 10\n\
             etcd_debugging_mvcc_compact_revision {compacted}\n\
             etcd_mvcc_db_total_size_in_use_in_bytes 1e9\n{more}"
        );
        examine([kvraft(1, &metrics)]).findings.len()
    };
    assert_eq!(
        [count(5, ""), count(800_000, ""), count(5, "kvraft_auto_compaction_enabled 1")],
        [1, 0, 0]
    );
}

#[test]
fn every_alarm_has_one_finding() {
    for server in [etcd, kvraft] {
        for (alarm, expected) in [
            ("memberID:9 alarm:CORRUPT", "damage [] etcdctl alarm disarm"),
            ("memberID:9  alarm:NOSPACE ", "quota [] etcdctl alarm disarm"),
            ("memberID:2 alarm:NOSPACE", "quota [s2] etcdctl alarm disarm"),
            ("alarm:NOSPACE", "quota [] etcdctl alarm disarm"),
            ("memberID:2 alarm:CORRUPT", "damage [s2] kvraft member remove s2"),
            ("alarm:CORRUPT", "damage [] etcdctl endpoint hashkv --cluster"),
        ] {
            let mut members = [1, 2, 3].map(|id| server(id, ""));
            for member in &mut members {
                member.status.as_mut().unwrap().errors = vec![alarm.to_owned()];
            }
            assert_eq!(summary(&examine(members)), [expected]);
        }
    }
}

#[test]
fn unit_of_a_member_that_is_down_is_named_only_if_the_others_agree() {
    let as_etcd = |id| kvraft(id, "kvraft_started_as_etcd 1");
    let unknown = |id| Observation { metrics: None, ..kvraft(id, "") };
    for (first, second, unit) in [
        (as_etcd(1), as_etcd(2), "etcd"),
        (as_etcd(1), kvraft(2, ""), "UNIT"),
        (unknown(1), unknown(2), "UNIT"),
    ] {
        let report = examine([first, second, Observation::failed(member(3), "refused", false)]);
        assert_eq!(report.findings[0].command, format!("ssh host3 sudo systemctl restart {unit}"));
    }
}

#[test]
fn clock_is_reported_only_if_it_provably_differs_from_another_members() {
    let blamed = |offsets: &[i32], delay: f64| {
        let server = |(id, offset)| {
            let metrics = format!("kvraft_time_seconds {offset}\nkvraft_token_ttl_seconds 300");
            let mut server = kvraft(id, &metrics);
            Arc::make_mut(server.metrics.as_mut().unwrap()).read_between = Some((0.0, delay));
            server
        };
        let findings = examine(Vec::from_iter((1..).zip(offsets).map(server))).findings;
        findings.into_iter().flat_map(|it| it.members).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(blamed(&[0, 1, 400], 0.1), "s3");
    assert_eq!(blamed(&[9000, 0, 9001], 0.1), "s2");
    assert_eq!(blamed(&[-400, 0], 0.1), "s1");
    assert_eq!(blamed(&[-100, 0, 120], 0.1), "s3");
    assert_eq!(blamed(&[9000, 9000, 9100], 0.1), "");
    assert_eq!(blamed(&[0, 0, 160], 20.0), "");
}

fn causes(report: &Report) -> Vec<&str> {
    report.findings.iter().map(|it| it.cause.as_str()).collect()
}

/// The metrics of a server that has recently found damage in one part.
fn damage(part: &str, found: u32, repaired: u32) -> String {
    format!(
        "kvraft_recent_damage 1\nkvraft_damage_found_total{{part=\"{part}\"}} {found}\n\
         kvraft_damage_repaired_total{{part=\"{part}\"}} {repaired}\n"
    )
}

#[test]
fn damage_is_called_repaired_only_if_every_part_was_repaired() {
    for (metrics, expected) in [
        (damage("journal", 1, 1), "s1 has found and repaired damaged data"),
        (damage("journal", 1, 0), "s1 has found damaged data"),
        (damage("journal", 2, 1), "s1 has found damaged data"),
        (damage("journal", 1, 0) + &damage("records", 1, 2), "s1 has found damaged data"),
        ("kvraft_recent_damage 1".to_owned(), "s1 has found damaged data"),
    ] {
        let report = examine([kvraft(1, &metrics)]);
        assert_eq!(causes(&report), [format!("{expected} within the last hour.")]);
    }
}

#[test]
fn missing_table_counts_as_damage_only_if_it_was_damaged() {
    for (found, kind) in [(damage("table", 1, 0), "damage"), (String::new(), "lagging")] {
        let waiting = kvraft(3, &format!("{found}kvraft_state_missing 1"));
        let report = examine([kvraft(1, ""), kvraft(2, ""), waiting]);
        assert_eq!(
            summary(&report),
            [format!("{kind} [s3] ssh host3 journalctl -n 100 -u kvraft")]
        );
        assert!(causes(&report)[0].contains("waits for a snapshot"), "{report:?}");
    }
}

#[test]
fn lost_quorum_names_the_members_whose_damage_causes_it() {
    let log = "kvraft_log_incomplete 1";
    let table = "kvraft_state_missing 1";
    let leaderless = |id, metrics| {
        let mut server = kvraft(id, metrics);
        server.status.as_mut().unwrap().leader = 0;
        server
    };
    let three =
        |[a, b, c]: [&'static str; 3]| [leaderless(1, a), leaderless(2, b), leaderless(3, c)];
    let down = || Observation::failed(member(3), "refused", false);
    let restart = "ssh host3 sudo systemctl restart kvraft";
    let read_log = "ssh host1 journalctl -n 100 -u kvraft";
    for (members, names, command) in [
        (three([log, log, ""]), "s1 s2", "kvraft recover --help"),
        (three([log, "", ""]), "", read_log),
        ([leaderless(1, ""), leaderless(2, log), down()], "s2", restart),
        (three([table; 3]), "s1 s2 s3", "kvraft export --help"),
        ([1, 2, 3].map(|id| kvraft(id, table)), "s1 s2 s3", "kvraft export --help"),
        (three([table, table, ""]), "", read_log),
        ([leaderless(1, table), leaderless(2, table), down()], "s1 s2", restart),
    ] {
        assert_eq!(summary(&examine(members))[0], format!("no-quorum [{names}] {command}"));
    }
    let repairing = examine([kvraft(1, ""), kvraft(2, log), kvraft(3, log)]);
    assert!(summary(&repairing).iter().all(|it| it.starts_with("damage")), "{repairing:?}");
}

#[test]
fn lost_records_are_named_by_revision_and_their_removal_is_no_repair() {
    let cause = |metrics| examine([kvraft(1, metrics)]).findings.remove(0).cause;
    let lost = cause("kvraft_lost_records 2\nkvraft_first_lost_revision 42");
    assert!(lost.ends_with("2 of its records have no copy, the first at revision 42."), "{lost}");
    let removed = cause("kvraft_recent_damage 1\nkvraft_damage_removed_total 2");
    assert!(removed.contains("removed") && !removed.contains("repaired"), "{removed}");
}

#[test]
fn audit_log_is_reported_only_while_it_is_blocked_or_has_recently_failed() {
    let counters = "kvraft_audit_dropped_lines_total 7\nkvraft_audit_rejected_requests_total 2";
    for (gauge, state) in [
        ("kvraft_audit_blocked", "is blocked"),
        ("kvraft_audit_recent_failure", "was blocked within the last 10 minutes"),
    ] {
        let with = |value: u8| examine([kvraft(1, &format!("{counters}\n{gauge} {value}"))]);
        let report = with(1);
        assert_eq!(summary(&report), ["audit-log [s1] ssh host1 journalctl -n 100 -u kvraft"]);
        let counts = "Lines dropped since its start: 7. Requests rejected: 2.";
        assert_eq!(causes(&report), [format!("s1's audit log {state}. {counts}")]);
        assert!(with(0).findings.is_empty());
    }
}
