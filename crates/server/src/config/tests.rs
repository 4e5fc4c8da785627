//! Valid configuration files, and the errors for invalid ones.

use std::{fs, time::Duration};

use kvraft_base::{MemberId, limits};
use kvraft_fuzzing::read_mutated;
use kvraft_net::tls::{TlsSettings, TlsVersion};
use kvraft_proto::etcdserverpb as pb;

use super::{
    ConfigError, ConfigFile, JoinInfo, Limits, LogFormat, MemberConfig, ServerConfig, derived_id,
};

pub(super) const SMALLEST: &str = r#"
member = 2
data-dir = "data"
listen-client = "127.0.0.1:2379"
listen-peer = "127.0.0.1:2380"
members = [
    { id = 1, peer = "127.0.0.1:3380" },
    { id = 2, name = "here", peer = "127.0.0.1:2380", client = "127.0.0.1:2379" },
]
"#;

/// Writes `text` to a file and loads it as a server does.
fn read(text: &str) -> Result<ServerConfig, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("server.toml");
    fs::write(&path, text).unwrap();
    let config = ServerConfig::from_toml(&path);
    if let Ok(config) = &config {
        assert_eq!(config.data_dir, dir.path().join("data"), "relative to the file");
    }
    config
}

#[test]
fn load_balancer_must_be_a_host_and_a_port() {
    let read_with = |address| read(&format!("load-balancer = '{address}'\n{SMALLEST}"));
    for address in ["kvraft.default.svc:2379", "10.0.0.1:1", "[fd00::1]:65535"] {
        assert_eq!(read_with(address).unwrap().load_balancer.as_deref(), Some(address));
    }
    let urls = ["http://h:1", "https://h:1", "unix:socket", "h:1/", "user@h:1"];
    let wrong_ports = ["h", "h:", "h:abc", "h:0", "h:65536", "fd00::1", "[fd00::1]"];
    for address in urls.into_iter().chain(wrong_ports).chain([":1", "h :1"]) {
        let error = read_with(address).unwrap_err().to_string();
        assert!(error.contains("load-balancer: expected host:port"), "{address}: {error}");
    }
}

#[test]
fn smallest_file_has_the_documented_defaults() {
    let config = read(SMALLEST).unwrap();
    assert_eq!(config.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(config.election_timeout, Duration::from_millis(1000));
    assert_eq!(config.request_time_max(), Duration::from_secs(7));
    assert_eq!((config.log_format, config.log_level.as_str()), (LogFormat::Text, "info"));
    assert!(!config.volatile_disk);
    let names: Vec<_> = config.members.iter().map(|member| member.display_name()).collect();
    assert_eq!(names, ["server-1", "here"]);
    assert_eq!(config.fail_over_jitter, Duration::from_millis(50));
    let quick = format!("election-timeout = 30\nheartbeat-interval = 10\n{SMALLEST}");
    assert_eq!(read(&quick).unwrap().fail_over_jitter, Duration::from_millis(30));
}

/// TLS settings with every file of a port set.
fn tls_of(port: &str) -> TlsSettings {
    let file = |name: &str| Some(format!("/{port}/{name}").into());
    TlsSettings {
        cert_file: file("crt"),
        key_file: file("key"),
        trusted_ca_file: file("ca"),
        crl_file: file("crl"),
        allowed_cn: vec!["a".to_owned()],
        cipher_suites: vec!["TLS_AES_256_GCM_SHA384".to_owned()],
        min_version: Some(TlsVersion::Tls13),
        max_version: Some(TlsVersion::Tls13),
        ..TlsSettings::default()
    }
}

#[test]
fn file_round_trips() {
    let mut config = ConfigFile::parse(SMALLEST).unwrap().resolve().unwrap();
    config.request_timeout = Some(Duration::from_millis(250));
    config.heartbeat_interval = Duration::from_secs(3);
    config.election_timeout = Duration::from_secs(30);
    config.log_format = LogFormat::Json;
    config.volatile_disk = true;
    config.lease_reads = true;
    config.clock_drift_max = 500;
    config.limits.retained_entries = 7;
    config.client_tls = TlsSettings { allowed_cn: Vec::new(), ..tls_of("client") };
    config.client_cert_auth = true;
    config.peer_tls = tls_of("peer");
    let text = config.to_toml();
    assert!(text.contains("heartbeat-interval = \"3s\""), "{text}");
    assert!(text.contains("journal-segment-size = \"64MiB\""), "{text}");
    assert_round_trips(&config);
}

/// A printed file sets more keys than the original, but must give them the same values.
#[track_caller]
pub(super) fn assert_round_trips(config: &ServerConfig) {
    let printed = ConfigFile::parse(&config.to_toml()).unwrap().resolve().unwrap();
    assert_eq!(&ServerConfig { given_keys: config.given_keys.clone(), ..printed }, config);
}

#[test]
fn units_are_optional() {
    let more = "heartbeat-interval = \"3s\"\nelection-timeout = 30000\n";
    let limits = "[limits]\njournal-segment-size = 8192\nuncommitted-size = \"1MiB\"\n";
    let config = read(&format!("{more}{SMALLEST}{limits}")).unwrap();
    assert_eq!(config.heartbeat_interval, Duration::from_secs(3));
    assert_eq!(config.election_timeout, Duration::from_secs(30));
    assert_eq!(config.limits.store().segment_size_bytes, 8192);
    assert_eq!(config.raft().uncommitted_bytes_max, 1 << 20);
    assert_eq!(config.limits.retained_entries, Limits::default().retained_entries);
}

#[test]
fn ids_are_derived_from_token_and_names() {
    let file = |name: &str, token: &str| {
        ConfigFile::parse(&format!(
            "name = \"{name}\"\ncluster-token = \"{token}\"\ndata-dir = \"d\"\n\
             listen-client = \"127.0.0.1:1\"\nlisten-peer = \"127.0.0.1:2\"\n\
             members = [{{ name = \"a\", peer = \"x:1\" }}, {{ name = \"b\", peer = \"y:1\" }}]"
        ))
        .unwrap()
    };
    let config = file("b", "prod").resolve().unwrap();
    assert_eq!(config.member.0, derived_id("prod", "b"));
    assert_eq!(config.cluster.0, derived_id("prod", ""));
    assert_eq!(config.members[0].id.0, derived_id("prod", "a"));
    // This is a stable format: existing data directories must stay valid.
    assert_eq!(derived_id("prod", "b"), PROD_B);
    assert_ne!(file("b", "test").resolve().unwrap().cluster, config.cluster);
    let error = file("c", "prod").resolve().unwrap_err().to_string();
    assert!(error.contains("name: \"c\" is not in the member list"), "{error}");
    let mut both = file("b", "prod");
    both.member = Some(5);
    assert!(both.resolve().unwrap_err().to_string().contains("not 5"));
    let mut tokenless = file("b", "prod");
    tokenless.cluster_token = None;
    assert!(tokenless.resolve().unwrap_err().to_string().contains("no cluster-token"));
}

/// The pinned value of `derived_id("prod", "b")`, which must never change.
const PROD_B: u64 = 2_868_682_901_675_871_610;

#[test]
fn set_changes_any_key_and_suggests_similar_keys() {
    let mut file = ConfigFile::parse(SMALLEST).unwrap();
    for set in ["limits.retained-entries=100", "log-level=info,h2=debug", "election-timeout = 2s"] {
        file.set(set).unwrap();
    }
    let config = file.clone().resolve().unwrap();
    assert_eq!(config.limits.node().retain_count, 100);
    assert_eq!(config.log_level, "info,h2=debug");
    assert_eq!(config.election_timeout, Duration::from_secs(2));
    for (set, expected) in [
        ("limits.retained=1", "did you mean `retained-entries`?"),
        ("limits.retained-entries=many", "limits.retained-entries=many: invalid type"),
        ("limits.checkpoint-size=8XB", "\"8XB\" is not a size"),
        ("limits", "expected KEY=VALUE"),
        ("log-level.x=1", "not a table"),
    ] {
        let error = file.clone().set(set).unwrap_err().to_string();
        assert!(error.contains(expected), "{set}: {error}");
    }
}

/// An error names the key, and the file where one is at fault.
#[test]
fn errors_name_the_key() {
    let cases = [
        (format!("heart-beat = 3\n{SMALLEST}"), "heart-beat"),
        (format!("heartbeat = 3\n{SMALLEST}"), "did you mean `heartbeat-interval`?"),
        (SMALLEST.replace("listen-peer", "listen-pear"), "did you mean `listen-peer`?"),
        (SMALLEST.replace("peer = \"127.0.0.1:3380", "pear = \"127"), "did you mean `peer`?"),
        (SMALLEST.replace("member = 2", "member = 0"), "an id must be a positive number"),
        (SMALLEST.replace("member = 2", "member = -2"), "an id must be a positive number"),
        (SMALLEST.replace("member = 2", ""), "member: neither this server's id"),
        (SMALLEST.replace("id = 1,", ""), "members: 127.0.0.1:3380 needs an id or a name"),
        (SMALLEST.replace("id = 1", "id = 2"), "members: ids must be unique"),
        (
            SMALLEST.replace("127.0.0.1:3380", "nowhere"),
            "members: each member needs a peer address",
        ),
        (SMALLEST.replace("127.0.0.1:2379\"\nl", "here\"\nl"), "listen-client"),
        (format!("log-format = \"xml\"\n{SMALLEST}"), "log-format"),
        (format!("election-timeout = 50\n{SMALLEST}"), "election-timeout = 50ms"),
        (format!("election-timeout = \"2 years\"\n{SMALLEST}"), "\"2 years\" is not a duration"),
        (format!("fail-over-jitter = \"2s\"\n{SMALLEST}"), "fail-over-jitter = 2s is longer"),
        (
            format!("lease-reads = true\nclock-drift-max = 850000\n{SMALLEST}"),
            "clock-drift-max = 8",
        ),
        (format!("cert-file = \"a\"\n{SMALLEST}"), "cert-file needs key-file"),
        (format!("key-file = \"a\"\n{SMALLEST}"), "key-file needs cert-file"),
        (format!("trusted-ca-file = \"a\"\n{SMALLEST}"), "trusted-ca-file needs cert-file"),
        (format!("client-cert-auth = true\n{SMALLEST}"), "client-cert-auth needs trusted-ca-file"),
        (
            format!("peer-cert-file = \"a\"\npeer-key-file = \"b\"\n{SMALLEST}"),
            "peer-cert-file needs peer-trusted-ca-file",
        ),
        (format!("tls-min-version = \"TLS1.1\"\n{SMALLEST}"), "tls-min-version: \"TLS1.1\" is"),
        (format!("cipher-suites = [\"x\"]\n{SMALLEST}"), "cipher-suites: the cipher suite \"x\""),
        (format!("request-timeout = true\n{SMALLEST}"), "request-timeout = true"),
        (format!("{SMALLEST}[limits]\nappend-size = 0"), "limits.append-size = 0"),
        (format!("{SMALLEST}[limits]\njournal-segment-size = 5"), "limits.journal-segment-size"),
        (
            format!("{SMALLEST}[limits]\nwatch-progress-notify-interval = \"50ms\""),
            "limits.watch-progress-notify-interval = 50 ms is too short",
        ),
        (format!("{SMALLEST}[limits]\nretain = 5"), "unknown field `retain`"),
        (SMALLEST.replace("\"data\"", "“data”"), "U+201C: did you mean a straight quote?"),
        (SMALLEST.replace("data-dir =", "data-dir\u{a0}="), "U+00A0: did you mean a plain space?"),
    ];
    for (text, expected) in cases {
        let error = read(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error:?} does not name {expected:?}");
    }
    let missing = ServerConfig::from_toml(std::path::Path::new("/nowhere/x.toml")).unwrap_err();
    assert!(missing.to_string().starts_with("cannot read /nowhere/x.toml"), "{missing}");
}

#[test]
fn only_a_new_data_directory_needs_this_server_among_the_members() {
    let config = read(SMALLEST).unwrap();
    let members = config.first_members().unwrap();
    assert_eq!(members.voters(), [MemberId(1), MemberId(2)]);
    let info = members.info(MemberId(2)).unwrap();
    assert_eq!(info.name, "here");
    assert_eq!(info.peer_addresses, ["127.0.0.1:2380"]);
    assert_eq!(info.client_addresses, ["127.0.0.1:2379"]);
    assert!(members.info(MemberId(1)).unwrap().client_addresses.is_empty());

    let another = read(&SMALLEST.replace("member = 2", "member = 3\nname = \"new\"")).unwrap();
    let error = another.first_members().unwrap_err().to_string();
    assert!(error.contains("members: this server's id, 3, is not among them"), "{error}");
    assert_eq!(another.own_info().name, "new");
    assert_eq!(another.own_info().peer_addresses, ["127.0.0.1:2380"]);
    assert_round_trips(&another);

    let mut moved = config.clone();
    moved.listen_peer = ([10, 0, 0, 1], 2380).into();
    assert_eq!(moved.own_info().peer_addresses, ["10.0.0.1:2380"]);
    moved.listen_peer = ([0, 0, 0, 0], 2380).into();
    assert_eq!(moved.own_info().peer_addresses, ["127.0.0.1:2380"]);

    let mut many = config.clone();
    let member = |id| MemberConfig { id: MemberId(id), ..config.members[0].clone() };
    many.members = (1..=limits::VOTERS_MAX as u64 + 1).map(member).collect();
    many.validate().unwrap();
    let error = many.first_members().unwrap_err().to_string();
    assert!(error.contains("members: 1 to 7"), "{error}");
}

#[test]
fn joining_server_starts_as_a_learner() {
    let member = |id: u64, is_learner| pb::Member {
        id,
        name: format!("m{id}"),
        peer_ur_ls: vec![format!("http://h{id}:2380")],
        client_ur_ls: Vec::new(),
        is_learner,
    };
    let mut config = read(&SMALLEST.replace("member = 2", "member = 9")).unwrap();
    for list in [
        vec![member(1, false), member(4, true), member(9, false)],
        vec![member(1, false), member(4, true), member(9, true)],
        vec![member(1, false), member(4, true)],
    ] {
        config.join = Some(JoinInfo::from_list(&list).unwrap());
        let members = config.first_members().unwrap();
        assert_eq!(members.to_string(), "(1) learners (4 9)");
        assert_eq!(members.id_max(), MemberId(9));
        assert_eq!(members.info(MemberId(1)).unwrap().peer_addresses, ["h1:2380"]);
    }
    config.join = Some(JoinInfo::from_list(&[member(9, false)]).unwrap());
    assert!(config.first_members().unwrap_err().to_string().contains("no voter is left"));
    assert!(JoinInfo::from_list(&[]).is_err());
}

#[test]
fn joining_server_fits_into_a_full_or_joint_configuration() {
    let member = |id: u64, is_learner| pb::Member { id, is_learner, ..Default::default() };
    let mut config = read(&SMALLEST.replace("member = 2", "member = 20")).unwrap();
    let learners = (2..=1 + limits::LEARNERS_MAX as u64).map(|id| member(id, true));
    let list: Vec<_> = learners.chain([member(1, false), member(20, false)]).collect();
    config.join = Some(JoinInfo::from_list(&list).unwrap());
    let members = config.first_members().unwrap();
    assert_eq!(members.to_string(), "(1) learners (3 4 5 6 7 8 9 20)");
    let joint = 2 * limits::VOTERS_MAX as u64;
    let list: Vec<_> = (1..=joint).map(|id| member(id, false)).collect();
    config.join = Some(JoinInfo::from_list(&list).unwrap());
    assert_eq!(config.first_members().unwrap().to_string(), "(8 9 10 11 12 13 14) learners (20)");
}

#[test]
fn lease_reads_are_opt_in_and_pass_the_drift_bound() {
    assert_eq!(read(SMALLEST).unwrap().raft().lease, None);
    let config = read(&format!("lease-reads = true\nclock-drift-max = 500\n{SMALLEST}")).unwrap();
    assert_eq!(config.raft().lease.unwrap().drift_ppm_max, 500);
}

/// Any file is either rejected or survives a round trip. The address lines are not mutated, because
/// host names would be resolved. They come first, so that a mutation cannot add another.
#[test]
fn mutated_settings_are_rejected_or_round_trip() {
    let addresses = "data-dir = \"d\"\nlisten-client = \"127.0.0.1:2379\"\n\
        listen-client-also = []\nlisten-metrics = \"127.0.0.1:1\"\nlisten-peer = \"127.0.0.1:2380\"\n";
    let rest = "election-timeout = \"2s\"\nheartbeat-interval = 100\nauto-compaction = \"8h\"\n\
        auth-token = \"jwt,sign-method=HS256,priv-key=s,ttl=5m\"\nflight-recorder = \"64 MiB\"\n\
        bcrypt-cost = 10\nlog-format = \"json\"\n[limits]\nquota = \"1GiB\"\n";
    let read = |rest: &str| ConfigFile::parse(&format!("{addresses}{rest}"));
    read(rest).unwrap();
    read_mutated(&[rest], 2000, |bytes| {
        let text = String::from_utf8_lossy(bytes);
        if let Ok(file) = read(&text) {
            let printed = ConfigFile::parse(&file.to_toml()).unwrap();
            assert_eq!(ConfigFile { given_keys: file.given_keys.clone(), ..printed }, file);
        }
        drop((super::parse_time(&text), super::parse_size(&text)));
    });
}
