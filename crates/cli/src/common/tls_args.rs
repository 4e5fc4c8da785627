//! TLS flags, with etcd's names.

use std::path::{Path, PathBuf};

use clap::builder::BoolishValueParser;
use kvraft_client::{Builder, TlsSettings};

/// A client's TLS flags, as in etcdctl.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct ClientTls {
    /// Use TLS, and verify server certificates against the CAs in this file
    #[arg(long = "cacert", env = "KVRAFT_CACERT", value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// Client certificate to present to servers that request one
    #[arg(long = "cert", env = "KVRAFT_CERT", value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long = "key", env = "KVRAFT_KEY", value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// DANGER, for tests: do not verify server certificates
    #[arg(
        long = "insecure-skip-tls-verify",
        env = "KVRAFT_INSECURE_SKIP_TLS_VERIFY",
        value_parser = BoolishValueParser::new()
    )]
    tls_skip_verify: bool,
}

impl ClientTls {
    /// Creates TLS settings from explicit paths, for flags such as `kvraft follow --from-cacert`.
    pub(crate) fn from_files(
        tls_ca: Option<PathBuf>,
        tls_cert: Option<PathBuf>,
        tls_key: Option<PathBuf>,
    ) -> Self {
        Self { tls_ca, tls_cert, tls_key, tls_skip_verify: false }
    }

    /// The TLS settings, or `None` if no TLS flag was given.
    pub(crate) fn settings(&self) -> Option<TlsSettings> {
        let settings = TlsSettings {
            cert_file: self.tls_cert.clone(),
            key_file: self.tls_key.clone(),
            trusted_ca_file: self.tls_ca.clone(),
            skip_verify: self.tls_skip_verify,
            ..TlsSettings::default()
        };
        (settings != TlsSettings::default()).then_some(settings)
    }

    pub(crate) fn apply(&self, builder: Builder) -> Builder {
        match self.settings() {
            Some(settings) => builder.tls(settings),
            None => builder,
        }
    }
}

/// TLS flags of a coordinator or a tracing server.
#[derive(clap::Args, Debug, Default, serde::Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub(crate) struct ServiceTls {
    /// Require TLS, and present this certificate
    #[arg(long, value_name = "FILE")]
    cert_file: Option<PathBuf>,
    /// The private key of --cert-file
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Require a certificate signed by a CA in this file
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<PathBuf>,
}

impl ServiceTls {
    /// Merges the flags with the file's settings. Flags take precedence.
    pub(crate) fn or(self, file: Self) -> TlsSettings {
        TlsSettings {
            cert_file: self.cert_file.or(file.cert_file),
            key_file: self.key_file.or(file.key_file),
            trusted_ca_file: self.trusted_ca_file.or(file.trusted_ca_file),
            ..TlsSettings::default()
        }
    }

    /// Removes the TLS keys from a configuration table, and resolves their paths against
    /// `directory`.
    pub(crate) fn take(keys: &mut toml::Table, directory: &Path) -> Result<Self, toml::de::Error> {
        let names = ["cert-file", "key-file", "trusted-ca-file"];
        let taken = names.iter().filter_map(|name| keys.remove_entry(*name));
        let mut tls: Self = taken.collect::<toml::Table>().try_into()?;
        let files = [&mut tls.cert_file, &mut tls.key_file, &mut tls.trusted_ca_file];
        files.into_iter().flatten().for_each(|file| *file = directory.join(&file));
        Ok(tls)
    }
}
