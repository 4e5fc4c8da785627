//! Tests of the translation of etcd's flags.

use super::*;

fn of(line: &str, environment: &[(&str, &str)]) -> Result<Translated> {
    let environment = environment.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    let translated = translate(line.split_whitespace().map(ToOwned::to_owned), environment)?;
    anyhow::ensure!(translated.problems.is_empty(), "{}", translated.problems.join("\n"));
    Ok(translated)
}

/// Asserts that the translation has these values, each written as for `--set`.
#[track_caller]
fn assert_has(translated: &Translated, expected: &[&str]) {
    let mut file = translated.file.clone();
    expected.iter().for_each(|setting| file.set(setting).unwrap());
    assert_eq!(translated.file.to_toml(), file.to_toml(), "{expected:?}");
}

/// Asserts that `line` changes exactly these settings, and returns its translation.
#[track_caller]
fn assert_sets(line: &str, expected: &[&str]) -> Translated {
    let mut file = of("", &[]).unwrap().file;
    expected.iter().for_each(|setting| file.set(setting).unwrap());
    let translated = of(line, &[]).unwrap();
    assert_eq!(translated.file.to_toml(), file.to_toml(), "{line}");
    translated
}

#[test]
fn flags_of_a_typical_cluster_are_translated() {
    let translated = of(
        "--name=s1 --data-dir /var/lib/s1 --listen-client-urls http://10.0.0.1:2379 \
         --listen-peer-urls=http://10.0.0.1:2380 -initial-cluster-state new --pre-vote \
         --initial-cluster s1=http://10.0.0.1:2380,s2=http://10.0.0.2:2380 \
         --snapshot-count 10000 --heartbeat-interval 100",
        &[
            ("ETCD_NAME", "other"),
            ("ETCD_ELECTION_TIMEOUT", "2000"),
            ("ETCD_PORT_2379_TCP_ADDR", "10.0.0.9"),
            ("ETCD_SERVICE_HOST", "10.0.0.9"),
            ("ETCD_VERSION", "v3.6.1"),
            ("ETCD_PROXY", "off"),
            ("ETCD_PEER_CLIENT_CERT_AUTH", "False"),
            ("PATH", "/bin"),
        ],
    );
    let translated = translated.unwrap();
    let expected = [
        "name=s1",
        "data-dir=/var/lib/s1",
        "listen-client=10.0.0.1:2379",
        "listen-peer=10.0.0.1:2380",
        "cluster-token=etcd-cluster",
        "members=[{name = 's1', peer = '10.0.0.1:2380'}, {name = 's2', peer = '10.0.0.2:2380'}]",
        "heartbeat-interval=100ms",
        "election-timeout=2s",
        "peer-client-cert-auth=false",
        "member-directory=true",
        "founds-with-majority=true",
    ];
    assert_has(&translated, &expected);
    let [variables, _snapshots] = &translated.notes[..] else { panic!("{:?}", translated.notes) };
    assert!(variables.ends_with("no such settings: ETCD_VERSION"), "{variables}");
}

#[test]
fn root_password_is_passed_by_reference_even_with_a_configuration_file() {
    let config = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&config, "name: a").unwrap();
    let password = ("ETCD_ROOT_PASSWORD", "secret");
    let file = ("ETCD_ROOT_PASSWORD_FILE", "/f");
    for line in [String::new(), format!("--config-file {}", config.path().display())] {
        for (variables, expected) in [
            (&[password][..], r#"root-password-variable="ETCD_ROOT_PASSWORD""#),
            (&[password, file], r#"root-password-file="/f""#),
        ] {
            let translated = of(&line, variables).unwrap();
            assert_has(&translated, &[expected]);
            assert!(!format!("{translated:?}").contains("secret"));
        }
    }
    assert_eq!(of("", &[("ETCD_ROOT_PASSWORD", "")]).unwrap(), of("", &[]).unwrap());
    assert!(!of("--root-password secret", &[]).unwrap_err().to_string().contains("secret"));
}

/// As in etcd, the data decides on the members, whatever the flags list.
#[test]
fn etcds_data_overrides_the_bootstrap_flags() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(folder.path().join("member/snap")).unwrap();
    let line = format!(
        "--name b --data-dir {} --wal-dir /wal --initial-cluster-state existing \
         --initial-cluster a=http://a:2380,c=http://c:2380 --force-new-cluster",
        folder.path().display()
    );
    let expected = [
        "etcd-wal-dir=/wal",
        "cluster-token=etcd-cluster",
        "join=[]",
        "join-peers=['a:2380', 'c:2380']",
        "force-new-cluster=true",
    ];
    assert_has(&of(&line, &[]).unwrap(), &expected);
    for (flag, fails_check) in
        [("--discovery http://x", false), ("--enable-v2", true), ("--max-txn-ops 9999999", true)]
    {
        assert!(!of(&format!("{line} {flag}"), &[]).unwrap().notes.is_empty(), "{flag}");
        assert_eq!(
            of(&format!("{line} {flag} --check-config"), &[]).is_err(),
            fails_check,
            "{flag}"
        );
    }
}

#[test]
fn wal_without_a_database_prevents_a_founding() {
    let folder = tempfile::tempdir().unwrap();
    let line = format!("--data-dir /none --wal-dir {}", folder.path().display());
    of(&line, &[]).unwrap();
    std::fs::write(folder.path().join("0.wal"), "").unwrap();
    assert!(of(&line, &[]).unwrap_err().to_string().contains("mount its volume"));
}

/// RKE2, a Kubernetes distribution, lists the loopback URL first. The translation must still prefer
/// the address that other machines can reach.
#[test]
fn remote_addresses_come_before_loopback() {
    let urls = "https://127.0.0.1:2380,https://10.0.0.1:2380";
    let line = format!("--peer-auto-tls --listen-peer-urls {urls} --advertise-client-urls {urls}");
    let translated = of(&line, &[]).unwrap();
    assert_has(&translated, &["listen-peer=10.0.0.1:2380", "listen-peer-also=['127.0.0.1:2380']"]);
    let advertised = translated.flags.advertise_client.unwrap();
    assert_eq!(advertised, "https://10.0.0.1:2380,https://127.0.0.1:2380");
}

#[test]
fn every_address_is_served() {
    let line = "--listen-client-urls https://127.0.0.1:2379,https://10.0.0.1:2379 \
                --listen-client-http-urls https://10.0.0.1:2378 --auto-tls \
                --listen-metrics-urls http://127.0.0.1:2381";
    let also = "listen-client-also=['10.0.0.1:2379', '10.0.0.1:2378']";
    assert_sets(line, &["auto-tls=true", also, "listen-metrics=127.0.0.1:2381"]);
}

#[test]
fn scheme_selects_tls_for_each_address() {
    let line = "--auto-tls --listen-client-urls http://127.0.0.1:1,https://10.0.0.1:1 \
                --advertise-client-urls http://a:1 \
                --listen-metrics-urls http://127.0.0.1:2,https://10.0.0.1:2,https://10.0.0.2:2";
    let expected = [
        "auto-tls=true",
        "listen-client=10.0.0.1:1",
        "listen-client-plain=['127.0.0.1:1']",
        "listen-metrics=10.0.0.1:2",
        "listen-metrics-tls=true",
        "listen-metrics-also=['10.0.0.2:2']",
        "listen-metrics-plain=['127.0.0.1:2']",
    ];
    let Translated { flags, notes, .. } = assert_sets(line, &expected);
    assert_eq!((flags.advertise_client.as_deref(), notes.len()), (Some("http://a:1"), 0));
}

#[test]
fn certificate_without_an_https_url_keeps_tls_and_drops_the_advertised_scheme() {
    let line = "--auto-tls --listen-client-urls http://127.0.0.1:1 \
                --advertise-client-urls http://a:1 --listen-metrics-urls http://10.0.0.1:2";
    let expected = ["auto-tls=true", "listen-client=127.0.0.1:1", "listen-metrics=10.0.0.1:2"];
    let Translated { flags, notes, .. } = assert_sets(line, &expected);
    assert_eq!((flags.advertise_client.as_deref(), notes.len()), (Some("a:1"), 1));
}

/// Setup guides for etcd often list both strong and weak cipher suites. kvraft lacks the weak ones
/// and drops them.
#[test]
fn weak_cipher_suites_are_left_out() {
    let good = "TLS_AES_128_GCM_SHA256";
    let weak = "TLS_RSA_WITH_AES_128_GCM_SHA256";
    for (suites, used, note_count) in
        [([weak, good], &[good][..], 1), ([weak, ""], &[weak], 0), ([good, "X"], &[good, "X"], 0)]
    {
        let line = format!("--cipher-suites {}", suites.join(","));
        let Translated { file, notes, .. } = of(&line, &[]).unwrap();
        assert_eq!(file.cipher_suites, used);
        assert_eq!(notes.len(), note_count, "{notes:?}");
    }
}

#[test]
fn redundant_settings_are_dropped() {
    let line = "--listen-client-urls http://127.0.0.1:0 --advertise-client-urls http://127.0.0.1:0";
    assert_eq!(assert_sets(line, &["listen-client=127.0.0.1:0"]).flags.advertise_client, None);
    let line = "--peer-cert-file a --peer-key-file b --peer-client-key-file b \
                --peer-client-cert-file";
    assert_sets(&format!("{line} a"), &["peer-cert-file=a", "peer-key-file=b"]);
    let error = of(&format!("{line} c"), &[]).unwrap_err().to_string();
    assert!(error.contains("'peer-cert-file' is also used for outgoing"), "{error}");
}

#[test]
fn numbers_keep_their_meaning() {
    for (line, expected) in [
        ("--auto-compaction-retention=8", "auto-compaction=8h"),
        ("--auto-compaction-retention=1h30m0s", "auto-compaction=5400000ms"),
        ("--auto-compaction-retention=500ms", "auto-compaction=500ms"),
        ("--corrupt-check-time=5m", "corrupt-check-interval=300000ms"),
        ("--experimental-corrupt-check-time=1s", "corrupt-check-interval=1000ms"),
        ("--corrupt-check-time=0s", ""),
        ("--corrupt-check-time=-1s", ""),
        ("--log-level=warning", "log-level=warn"),
        ("--tls-min-version=TLS1.3", "tls-min-version=TLS1.3"),
        ("--auto-compaction-retention=0h", ""),
        ("--quota-backend-bytes=-1", "limits.quota=off"),
        ("--max-request-bytes=33554432", "limits.max-request-bytes=33554432"),
        ("--retained-entries=200000", "limits.retained-entries=200000"),
        ("--retained-size=2GiB", "limits.retained-size=2GiB"),
        ("--max-txn-ops=10000", "limits.max-txn-ops=10000"),
        ("--watch-progress-notify-interval=0s", ""),
        ("--watch-progress-notify-interval=50ms", "limits.watch-progress-notify-interval=100ms"),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 5",
            "auto-compaction=5 revisions",
        ),
        (
            "--auth-token jwt,sign-method=RS256,priv-key=k,ttl=1h30m",
            "auth-token=jwt,sign-method=RS256,priv-key=k,ttl=5400000ms",
        ),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 1s",
            "auto-compaction=1000000000 revisions",
        ),
        ("--auth-token simple,ttl=5m", "auth-token=simple"),
        ("--watch-progress-notify-interval=0", ""),
        ("--grpc-keepalive-interval 2h0m0s", "grpc-keepalive-interval=7200000ms"),
        ("--grpc-keepalive-interval 0", "grpc-keepalive-interval=0ms"),
        ("--grpc-keepalive-interval -1s", "grpc-keepalive-interval=0ms"),
        ("--grpc-keepalive-timeout 1us", "grpc-keepalive-timeout=1ms"),
        ("--auth-token-ttl 0", ""),
        ("--enable-grpc-gateway=f", "enable-grpc-gateway=false"),
        ("--cors http://a:1 --cors http://b:1,*", "cors=[\"http://b:1\", \"*\"]"),
        ("--cors=", ""),
        ("--peer-skip-client-san-verification", "peer-skip-client-san-verification=true"),
        (
            "--experimental-peer-skip-client-san-verification=1",
            "peer-skip-client-san-verification=true",
        ),
        ("--host-whitelist a,b", "host-whitelist=[\"a\", \"b\"]"),
    ] {
        assert_sets(line, &Vec::from_iter(Some(expected).filter(|it| !it.is_empty())));
    }
}

#[test]
fn durations_in_a_file_may_be_nanoseconds() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("etcd.yml");
    for key in [
        "corrupt-check-time",
        "experimental-corrupt-check-time",
        "experimental-watch-progress-notify-interval",
        "grpc-keepalive-interval",
        "grpc-keepalive-timeout",
        "warning-unary-request-duration",
        "watch-progress-notify-interval",
    ] {
        let expected = of(&format!("--{key} 1500ms"), &[]).unwrap();
        assert!(expected.file.to_toml().contains(r#"= "1500ms""#), "{key}: {expected:?}");
        for value in ["1500000000", "1.5e9", "1.5s"] {
            std::fs::write(&path, format!("{key}: {value}")).unwrap();
            let found = of(&format!("--config-file {}", path.display()), &[]).unwrap();
            assert_eq!(found, expected, "{key}: {value}");
        }
    }
}

#[test]
fn existing_cluster_state_joins() {
    let line = "--name b --initial-cluster-state existing \
                --initial-cluster a=https://a:2380,b=https://b:2380";
    assert_has(&of(line, &[]).unwrap(), &["join=['a:2379']", "join-peers=['a:2380']"]);
}

#[test]
fn member_may_have_several_addresses_and_a_numeric_name() {
    let line = "--name 0 --initial-cluster 0=http://a:2380,1=http://b:2380,0=http://c:2380";
    let translated = of(line, &[]).unwrap();
    let expected = "members=[{name = '0', peer = 'a:2380,c:2380'}, {name = '1', peer = 'b:2380'}]";
    assert_has(&translated, &[expected]);
    let notes = translated.notes;
    assert!(notes.is_empty(), "{notes:?}");
}

#[test]
fn errors_name_the_unsupported_flag() {
    for (line, expected) in [
        ("--discovery http://x", "--discovery is not supported"),
        ("--name", "--name needs a value"),
        ("--listen-client-urls 10.0.0.1:2379", "such as http://"),
        ("--listen-client-urls http://10.0.0.1:x", "such as http://"),
        ("--listen-client-urls unixs://s", "has unixs:// but there is no certificate"),
        ("--listen-client-urls http://:2379", "--listen-client-urls: \":2379\" is not a valid"),
        ("--advertise-client-urls http://:2379", "is not HOST:PORT"),
        ("--max-txn-ops many", "--max-txn-ops: invalid type"),
        ("--check-config --print-config", "cannot be used with"),
        ("--enable-v2", "there is no v2 API"),
        ("--experimental-enable-v2v3 /v2", "there is no v2 API"),
        ("--listen-metrics-urls https://10.0.0.1:1", "set 'cert-file' or 'auto-tls'"),
        ("--initial-cluster-state existing --initial-cluster default=http://a:1", "no other"),
        ("--election-timeout 1s", "milliseconds"),
        ("start", "takes flags only"),
        ("gateway start", "kvraft has no gateway"),
        ("--auto-compaction-retention 1year", "a duration such as 8h"),
        ("--auth-token jwt,ttl=soon", "--auth-token: ttl must be a duration such as 8h"),
        ("--auto-compaction-mode=x --auto-compaction-retention 1", "'periodic' or 'revision'"),
        ("--listen-peer-urls https://a:2380", "set 'peer-cert-file' or 'peer-auto-tls'"),
        ("--grpc-keepalive-timeout 20", "--grpc-keepalive-timeout must be a duration such as"),
        ("--nonsense=1", "etcd has no flag --nonsense"),
        ("--config-file /none", "cannot read /none"),
    ] {
        let error = of(line, &[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn harmless_flags_are_accepted_with_a_warning() {
    for line in [
        "--wal-dir /wal",
        "--memory-mlock",
        "--grpc-keepalive-min-time 5s",
        "--enable-distributed-tracing",
        "--bcrypt-cost 0",
        "--metrics all",
        "-vv --",
        "--peer-election-timeout=5",
    ] {
        assert_eq!(assert_sets(line, &[]).notes.len(), 1, "{line}");
    }
}

#[test]
fn settings_that_break_clients_fail_the_check_until_there_is_data() {
    let directory = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir {}", directory.path().display());
    let cases = [
        ("--enable-v2=true", &[][..], false),
        ("--enable-v2 --initial-cluster-state existing --initial-cluster a=http://a:1", &[], true),
        ("--discovery-srv example.com", &[], false),
        ("", &[("ETCD_ENABLE_V2", "true")], true),
        ("--auto-tls --listen-client-urls http://10.0.0.1:1", &[], true),
    ];
    for (line, environment, starts) in cases {
        of(&format!("{data_dir} {line} --check-config"), environment).unwrap_err();
        assert_eq!(of(&format!("{data_dir} {line}"), environment).is_ok(), starts, "{line}");
    }
    assert!(of("--enable-v2=false --check-config", &[]).unwrap().notes.is_empty());

    let member = kvraft_base::MemberId(1);
    let members = kvraft_base::Members::new([member]).unwrap();
    let identity = Identity { cluster: kvraft_base::ClusterId(1), member, members, directory: 1 };
    let disk = kvraft_server::RealDisk::open(directory.path()).unwrap();
    kvraft_store::format(&disk, &identity).unwrap();
    for (line, environment, _) in cases {
        let translated = of(&format!("{data_dir} {line} --check-config"), environment).unwrap();
        assert_eq!(translated.notes.len(), 1, "{line}");
    }
}

#[test]
fn request_limit_above_its_ceiling_is_lowered_with_a_warning() {
    for (key, ceiling) in [("max-request-bytes", 32 << 20), ("max-txn-ops", 65_536)] {
        let line = format!("--{key}={}", ceiling + 1);
        let Translated { notes, .. } = assert_sets(&line, &[&format!("limits.{key}={ceiling}")]);
        assert!(notes[0].contains(&format!("--{key} can be at most {ceiling}")), "{notes:?}");
        of(&format!("{line} --check-config"), &[]).unwrap_err();
    }
}
