//! Options in files, in overrides and through the setter.

use std::{collections::BTreeSet, fmt::Debug, fs};

use kvraft_fuzzing::read_mutated;

use super::*;
use crate::config::{ConfigFile, Setting, value::Value};

const REQUIRED: &str = "data-dir = 'd'\nlisten-client = 'off'\nlisten-peer = 'off'\n";
const INTERVAL: &str = "grpc-keepalive-interval";
const TIMEOUT: &str = "grpc-keepalive-timeout";

/// Passes the path of a file with the required keys and `more` to `read`.
fn with_file<T>(more: &str, read: impl FnOnce(&std::path::Path) -> T) -> T {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("server.toml");
    fs::write(&path, format!("{REQUIRED}{more}")).unwrap();
    read(&path)
}

#[test]
fn keys_and_etcd_flags_are_unique() {
    let keys: Vec<_> = Setting::all().map(|setting| setting.key).collect();
    let flags: Vec<_> = Setting::all().flat_map(|setting| setting.etcd_flags).copied().collect();
    for names in [keys, flags] {
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
    }
}

#[test]
fn values_of_every_type_round_trip() {
    fn check<T: Value + Debug + PartialEq>(values: &[T]) {
        for value in values {
            assert_eq!(T::parse(&text_of(value.to_toml())).as_ref(), Ok(value));
        }
        assert!(T::parse("soon").unwrap_err().contains("\"soon\" is not"));
    }
    check(&[Duration::ZERO, Duration::from_millis(1500), Duration::from_millis(u64::MAX)]);
    check(&[0, 4096, u64::MAX]);
    check(&[false, true]);
    check(&[None, Some(Revision(1 << 52))]);
}

#[test]
fn setter_validates_the_key_and_the_value() {
    let mut options = ServerOptions::default();
    options.set(INTERVAL, "90000").unwrap();
    for (key, value, expected) in [
        (INTERVAL, "soon", "grpc-keepalive-interval=soon: \"soon\" is not a duration"),
        ("grpc-keep-alive-timeout", "1s", "did you mean `grpc-keepalive-timeout`?"),
    ] {
        let error = options.set(key, value).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(options.get(INTERVAL).as_deref(), Some("90s"));
    assert_eq!(options.get(TIMEOUT).as_deref(), Some("1m"));
    assert_eq!(options.get("data-dir"), None);
}

#[test]
fn overrides_reach_options_and_other_keys_and_round_trip() {
    let mut file = ConfigFile::parse(&format!("{REQUIRED}{INTERVAL} = 5000")).unwrap();
    assert_eq!(file.options.grpc_keepalive_interval, Duration::from_secs(5));
    for set in ["grpc-keepalive-timeout = '3s'", "grpc-keepalive-interval=2h", "bcrypt-cost=5"] {
        file.set(set).unwrap();
    }
    assert_eq!(file.options.grpc_keepalive_timeout, Duration::from_secs(3));
    assert_eq!(file.options.grpc_keepalive_interval, Duration::from_secs(7200));
    assert_eq!(file.bcrypt_cost, 5);
    let error = file.set("grpc-keepalive-timout=1s").unwrap_err();
    assert!(error.to_string().ends_with("did you mean `grpc-keepalive-timeout`?"), "{error}");
    let printed = ConfigFile::parse(&file.to_toml()).unwrap();
    assert_eq!(ConfigFile { given_keys: file.given_keys.clone(), ..printed }, file);
}

#[test]
fn file_errors_name_the_line_and_every_problem() {
    for (more, expected) in [
        ("grpc-keepalive-timeout = 'soon'", &["line 4", "\"soon\" is not a duration"][..]),
        ("grpc-keepalive-timeout = '1s'\nlearner = 3", &["line 5", "learner = 3"]),
        ("grpc-keepalive-timout = '1s'", &["line 4", "did you mean `grpc-keepalive-timeout`?"]),
        ("[limits]\ngrpc-keepalive-timeout = '1s'", &["line 5", "before the first table"]),
        (
            "grpc-keepalive-timeout = -1\ngrpc-keepalive-interval = '1s'\nlearner = 3",
            &["2 problems", "- grpc-keepalive-timeout: \"-1\" is not a duration", "- learner: "],
        ),
    ] {
        let error = with_file(more, ConfigFile::read).unwrap_err().to_string();
        assert!(expected.iter().all(|text| error.contains(text)), "{expected:?}: {error}");
    }
}

#[test]
fn resolved_configuration_keeps_the_options() {
    let mut file =
        ConfigFile::alone("d".into(), ([127, 0, 0, 1], 1).into(), ([127, 0, 0, 1], 2).into());
    file.set("audit-log=a").unwrap();
    let config = file.resolve().unwrap();
    assert_eq!(ConfigFile::from(&config).options.get("audit-log").as_deref(), Some("a"));
}

#[test]
fn paths_are_relative_to_the_file_and_keep_their_text() {
    let more = "restore-from = 's3://b/n'\nroot-password-file = 'secret'";
    with_file(more, |path| {
        let options = ConfigFile::read(path).unwrap().options;
        assert_eq!(options.root_password_file.get(), Some(&*path.with_file_name("secret")));
        assert_eq!(options.root_password_file.as_written(), "secret");
        assert_eq!(options.get("restore-from").as_deref(), Some("s3://b/n"));
        assert_eq!(options.etcd_wal_dir.get(), None);
    });
}

#[test]
fn mutated_options_are_rejected_or_round_trip() {
    let sample = "grpc-keepalive-interval = \"2h\"\ngrpc-keepalive-timeout = 20000\n";
    read_mutated(&[sample], 2000, |bytes| {
        let text = format!("{REQUIRED}{}", String::from_utf8_lossy(bytes));
        if let Ok(file) = ConfigFile::parse(&text) {
            assert_eq!(ConfigFile::parse(&file.to_toml()).unwrap().options, file.options);
        }
    });
}
