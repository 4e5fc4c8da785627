//! Compares the parsers with Go and Kubernetes, and with the formatters.

use super::*;
use crate::Prng;

/// The texts that `tests/conformance/units` gave to `judge`, each with its value unless it was
/// rejected.
fn verdicts(judge: &str) -> Vec<(&'static str, Option<u64>)> {
    let lines = include_str!("../../../../testdata/units.txt").lines();
    let cases = lines.filter_map(|line| line.strip_prefix(judge)?.rsplit_once(' '));
    let cases: Vec<_> = cases.map(|(text, value)| (text.trim(), value.parse().ok())).collect();
    assert!(cases.len() >= 200);
    cases
}

#[test]
fn durations_match_go() {
    for (text, nanos) in verdicts("duration") {
        assert_eq!(parse_duration(text), nanos.map(Duration::from_nanos), "{text}");
    }
}

#[test]
fn sizes_match_kubernetes_or_offer_its_meaning() {
    for (text, bytes) in verdicts("quantity") {
        match parse_size(text) {
            Err(SizeError::Ambiguous { decimal, .. }) if bytes.is_some() => {
                assert!(text.ends_with(['k', 'M', 'G', 'T', 'P', 'E']), "{text}");
                assert_eq!(parse_size(&decimal).ok(), bytes, "{text}");
            }
            size => assert_eq!(size.ok(), bytes, "{text}"),
        }
    }
}

#[test]
fn durations_may_have_days_words_and_spaces() {
    for (text, hours) in [("30d", 720), ("1.5 days", 36), (" 1w 1d 60 min ", 193)] {
        assert_eq!(parse_duration(text), Some(Duration::from_hours(hours)), "{text}");
    }
    for text in ["", "5", "1M", "1y", "1 5s", "1,5s", "-1s", "99999999999999999999s"] {
        assert_eq!(parse_duration(text), None, "{text}");
    }
    assert!(parse_exact_nanos("1.5ns1s").unwrap_err().starts_with("not a whole number"));
}

#[test]
fn ambiguous_sizes_offer_both_meanings() {
    for text in ["128M", "128m", "128 mb", "128Mb"] {
        let expected = "is ambiguous: use 128MiB for powers of 1024, or 128MB for powers of 1000";
        assert_eq!(parse_size(text).unwrap_err().to_string(), expected);
    }
    assert!(matches!(parse_size("4KB"), Err(SizeError::Ambiguous { .. })));
    for text in ["", "M", "Mi", "1b", "1.5", "0.5B", "-1", "1e-3", "1e20", "16EiB", "1Gi5Mi"] {
        assert_eq!(parse_size(text), Err(SizeError::Invalid), "{text}");
    }
}

#[test]
fn formats_are_stable() {
    for (bytes, exact, shown, etcdctl) in [
        (0, "0B", "0 B", "0 B"),
        (999, "999B", "999 B", "999 B"),
        (1_049, "1049B", "1 KiB", "1.0 kB"),
        (20_480, "20KiB", "20 KiB", "20 kB"),
        (53_248, "52KiB", "52 KiB", "53 kB"),
        (999_499, "999499B", "976.1 KiB", "999 kB"),
        (1_540_000, "1540000B", "1.5 MiB", "1.5 MB"),
        (1 << 40, "1024GiB", "1 TiB", "1.1 TB"),
        (u64::MAX, "18446744073709551615B", "16 EiB", "18 EB"),
    ] {
        assert_eq!(format_exact_size(bytes), exact);
        assert_eq!(format_size(bytes), shown);
        assert_eq!(format_etcdctl_size(bytes), etcdctl);
    }
    for text in ["0ms", "1500ms", "90s", "90m", "168h"] {
        assert_eq!(format_exact_millis(parse_duration(text).unwrap()), text);
    }
}

#[test]
fn all_formatted_values_can_be_parsed() {
    let mut prng = Prng::new(1);
    for shift in (1..64).cycle().take(5000) {
        let number = prng.next_u64() >> shift;
        for bytes in [number, number << shift] {
            assert_eq!(parse_size(&format_exact_size(bytes)), Ok(bytes));
        }
        for text in [format_size(number), format_etcdctl_size(number)] {
            assert!(parse_size(&text).unwrap().abs_diff(number) <= number / 19, "{number}: {text}");
        }
        let time = Duration::from_millis(number);
        assert_eq!(parse_duration(&format_exact_millis(time)), Some(time));
        let time = Duration::from_nanos(number);
        assert_eq!(parse_exact_nanos(&format_exact_seconds(time)), Ok(number));
        assert_eq!(parse_exact_nanos(&format!("{time:?}")), Ok(number));
        let age = Duration::from_secs(number);
        assert!((age / 2..=age).contains(&parse_duration(&format_age(age)).unwrap()));
    }
}

#[test]
fn extreme_numbers_do_not_overflow() {
    let max = u128::MAX;
    for text in [format!("{max}ns1ns"), format!("{max}.9w"), format!("{max}.9Ei"), "9".repeat(99)] {
        assert_eq!(parse_duration(&text), None, "{text}");
        assert_eq!(parse_size(&text), Err(SizeError::Invalid), "{text}");
    }
    assert_eq!(parse_size(&format!("0.{}Ei", "9".repeat(999))), Ok(1 << 60));
}
