//! Options in files, in overrides and through the setter.

use std::{collections::BTreeSet, fmt::Debug, fs};

use kvraft_fuzzing::read_mutated;

use super::*;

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
fn declarations_have_valid_defaults_and_unused_keys() {
    for option in ServerOptions::all() {
        let mut options = ServerOptions::default();
        options.set(option.key, option.default).unwrap();
        assert_eq!(options, ServerOptions::default());
        let error = ConfigFile::parse(&format!("{REQUIRED}{} = 0", option.key)).unwrap_err();
        assert!(error.message().starts_with("unknown field"), "{}: {error}", option.key);
    }
    assert_eq!(keys().collect::<BTreeSet<_>>().len(), ALL.len());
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
    let (mut file, mut options) = parse_file(&format!("{REQUIRED}{INTERVAL} = 5000")).unwrap();
    assert_eq!(options.0.grpc_keepalive_interval, Duration::from_secs(5));
    for set in ["grpc-keepalive-timeout = '3s'", "grpc-keepalive-interval=2h", "bcrypt-cost=5"] {
        file.set_with_options(set, &mut options).unwrap();
    }
    assert_eq!(options.0.grpc_keepalive_timeout, Duration::from_secs(3));
    assert_eq!(options.0.grpc_keepalive_interval, Duration::from_secs(7200));
    assert_eq!(file.bcrypt_cost, 5);
    let error = file.set_with_options("grpc-keepalive-timout=1s", &mut options).unwrap_err();
    assert!(error.to_string().ends_with("did you mean `grpc-keepalive-timeout`?"), "{error}");
    assert_eq!(parse_file(&(options.to_toml() + &file.to_toml())).unwrap(), (file, options));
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
        let error = with_file(more, ConfigFile::read_with_options).unwrap_err().to_string();
        assert!(expected.iter().all(|text| error.contains(text)), "{expected:?}: {error}");
    }
}

/// `ConfigFile::read` has no place for an option, and must not drop it silently.
#[test]
fn reader_without_options_accepts_only_printed_defaults() {
    let mut options = ServerOptions::default();
    assert!(keys().all(|key| options.to_toml().contains(&format!("# {key} = "))));
    with_file(&options.to_toml(), ConfigFile::read).unwrap();
    options.set(TIMEOUT, "3s").unwrap();
    let error = with_file(&options.to_toml(), ConfigFile::read).unwrap_err().to_string();
    assert!(error.contains("ConfigFile::read_with_options"), "{error}");
}

#[test]
fn mutated_options_are_rejected_or_round_trip() {
    let sample = "grpc-keepalive-interval = \"2h\"\ngrpc-keepalive-timeout = 20000\n";
    read_mutated(&[sample], 2000, |bytes| {
        let text = format!("{REQUIRED}{}", String::from_utf8_lossy(bytes));
        if let Ok((_, options)) = parse_file(&text) {
            assert_eq!(parse_file(&(options.to_toml() + REQUIRED)).unwrap().1, options);
        }
    });
}
