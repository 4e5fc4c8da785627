//! Parses `s3://` locations and the `AWS_*` variables. Sends no requests.

use std::{
    collections::BTreeMap,
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};
use kvraft_base::Address;
use object_store::{
    Certificate, ClientOptions, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, Checksum},
    path::Path as Key,
};
use reqwest::Url;

use super::connector::Connector;

/// S3 allows keys of 1,024 bytes. An object's own name takes at most 75.
const PREFIX_SIZE_BYTES_MAX: usize = 900;

/// These become HTTP headers.
const HEADER_VARIABLES: [&str; 5] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
];
const CHECKSUM_VARIABLE: &str = "AWS_REQUEST_CHECKSUM_CALCULATION";
const ENDPOINT_VARIABLES: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// Returns the bucket and the key or prefix, or `None` for a local path.
pub(super) fn parse_location(path: &Path) -> Result<Option<(&str, Key)>> {
    let url = path.to_str().and_then(|text| text.split_once("://"));
    let Some((scheme, rest)) = url.filter(|(scheme, _)| !scheme.contains('/')) else {
        return Ok(None);
    };
    ensure!(scheme == "s3", "{scheme}:// is not supported: use a path or s3://BUCKET/PREFIX");
    let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
    let is_valid = bucket.starts_with(|first: char| first.is_ascii_alphanumeric())
        && bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
    ensure!(is_valid, "{bucket:?} is not the name of a bucket: use s3://BUCKET/PREFIX");
    ensure!(key.len() <= PREFIX_SIZE_BYTES_MAX, "the prefix exceeds {PREFIX_SIZE_BYTES_MAX} bytes");
    match Key::parse(key) {
        Ok(parsed) if !key.starts_with('/') => Ok(Some((bucket, parsed))),
        _ => bail!("the prefix has an empty part, `.`, `..` or a control character"),
    }
}

/// The `AWS_*` variables that are set and not empty.
pub(super) fn variables() -> BTreeMap<String, String> {
    env::vars_os()
        .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into()))
        .filter(|(name, value): &(String, String)| name.starts_with("AWS_") && !value.is_empty())
        .collect()
}

pub(super) fn sends_checksums(variables: &BTreeMap<String, String>) -> bool {
    !variables.get(CHECKSUM_VARIABLE).is_some_and(|it| it.eq_ignore_ascii_case("when_required"))
}

/// Returns the advice for a rejected upload, if the cause may be its checksum or the lack of one.
/// Stores word these rejections differently, and some reject checksums only on parts.
pub(super) fn checksum_advice(rejection: &str, sends_checksums: bool) -> Option<String> {
    let rejection = rejection.to_ascii_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| rejection.contains(word));
    if !sends_checksums {
        let advice = format!(". If the store requires checksums, unset {CHECKSUM_VARIABLE}");
        return mentions(&["checksum", "content-md5"]).then_some(advice);
    }
    let is_named = mentions(&["checksum", "digest", "sha256", "sha-256"]);
    let is_vague =
        mentions(&["not implemented", "invalidargument", "invalidpart", "invalidrequest"]);
    (is_named || is_vague).then(|| {
        format!(". If the store rejects SHA-256 checksums, set {CHECKSUM_VARIABLE}=when_required")
    })
}

/// Builds a client without timeouts and retries, which `Store` adds.
pub(super) fn client(bucket: &str, variables: &BTreeMap<String, String>) -> Result<AmazonS3> {
    for name in HEADER_VARIABLES {
        let is_valid = |value: &String| value.bytes().all(|byte| byte.is_ascii_graphic());
        let is_valid = variables.get(name).is_none_or(is_valid);
        ensure!(is_valid, "{name} has a space, a line break or another invalid character");
    }
    let mut options = ClientOptions::new().with_timeout_disabled();
    if let Some((name, url)) = ENDPOINT_VARIABLES.iter().find_map(|it| variables.get_key_value(*it))
    {
        let scheme = Address::new(url).scheme;
        let is_valid = matches!(scheme, Some("http" | "https"))
            && Url::parse(url).is_ok()
            && url.parse::<tonic::transport::Uri>().is_ok();
        ensure!(is_valid, "{name} must be a URL such as https://s3.example.com, not {url:?}");
        options = options.with_allow_http(scheme == Some("http"));
    }
    let ca_file = variables.get("AWS_CA_BUNDLE");
    if let Some(path) = ca_file {
        let roots = read_roots(Path::new(path)).with_context(|| format!("AWS_CA_BUNDLE {path}"))?;
        options = options.with_no_system_certificates(true);
        options = roots.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    let connector = Connector { ca_file: ca_file.map(PathBuf::from) };
    let mut builder =
        AmazonS3Builder::new().with_client_options(options).with_http_connector(connector);
    // A bucket with Object Lock rejects uploads without a checksum.
    if sends_checksums(variables) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (name, value) in variables {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    // This fails only if the process already has a provider, which is then used.
    #[expect(deprecated, reason = "S3 requests use ring, which lacks post-quantum algorithms")]
    drop(tokio_rustls::rustls::crypto::ring::default_provider().install_default());
    let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let built = builder.with_bucket_name(bucket).with_retry(retry).build();
    built.map_err(|error| anyhow::anyhow!(super::store::root_cause(&error))).context("S3 settings")
}

fn read_roots(path: &Path) -> Result<Vec<Certificate>> {
    let roots = Certificate::from_pem_bundle(&kvraft_input::Limit::CREDENTIALS.read_file(path)?)?;
    ensure!(!roots.is_empty(), "the file has no certificate in PEM format");
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_parsed_or_rejected() {
        let parse = |text: &str| {
            let parsed = parse_location(Path::new(text))?;
            anyhow::Ok(parsed.map(|(bucket, key)| format!("{bucket} {key}")))
        };
        assert_eq!(parse("s3://b/a b/ü%?/").unwrap().unwrap(), "b a b/ü%?");
        assert_eq!(parse("s3://b").unwrap().unwrap(), "b ");
        assert_eq!((parse("./s3://b").unwrap(), parse("s3").unwrap()), (None, None));
        let long = format!("s3://b/{}", "x".repeat(901));
        for wrong in ["s3://", "s3://../a", "s3://b?", "s3://b//a", "s3://b/..", "gs://b", &long] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn rejected_checksum_names_the_setting_that_removes_it() {
        for rejection in ["501 Not Implemented", "400 Bad Request: BadDigest"] {
            let advice = checksum_advice(rejection, true).unwrap();
            let (name, value) = advice.rsplit(' ').next().unwrap().split_once('=').unwrap();
            assert!(!sends_checksums(&[(name.to_owned(), value.to_owned())].into()));
            assert_eq!(checksum_advice(rejection, false), None);
        }
        assert!(checksum_advice("Content-MD5 is required", false).unwrap().contains("unset"));
        assert_eq!(checksum_advice("404 Not Found: NoSuchBucket", true), None);
    }

    #[test]
    fn invalid_variable_is_named() {
        for wrong in [
            ("AWS_ACCESS_KEY_ID", "key\n"),
            ("AWS_ENDPOINT_URL", "127.0.0.1:1"),
            ("AWS_ENDPOINT_URL", "http://127.0.0.1:1\n"),
            ("AWS_CA_BUNDLE", "/dev/null"),
        ] {
            let endpoint = ("AWS_ENDPOINT_URL", "http://127.0.0.1:1");
            let all = [("AWS_ACCESS_KEY_ID", "k"), ("AWS_SECRET_ACCESS_KEY", "s"), endpoint, wrong];
            let all = all.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert!(client("b", &all.into()).unwrap_err().to_string().starts_with(wrong.0));
        }
    }
}
