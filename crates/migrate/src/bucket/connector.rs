//! Builds the HTTP clients for the store and its credentials. The library's own client rejects
//! common certificates of private stores, such as those from `openssl req -x509`.

use std::{path::PathBuf, time::Duration};

use object_store::{
    ClientConfigKey, ClientOptions, Error,
    client::{HttpClient, HttpConnector, ReqwestConnector},
};
use reqwest::{NoProxy, Proxy};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Connector {
    pub(super) ca_file: Option<PathBuf>,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // These variables of the library configure its own verifier.
        if is_on(options, ClientConfigKey::AllowInvalidCertificates)
            || options.get_config_value(&ClientConfigKey::ProxyCaCertificate).is_some()
        {
            return ReqwestConnector::default().connect(options);
        }
        let client = self.build(options).map(HttpClient::new);
        client.map_err(|error| Error::Generic { store: "S3", source: error.into() })
    }
}

impl Connector {
    fn build(&self, options: &ClientOptions) -> anyhow::Result<reqwest::Client> {
        let mut builder = reqwest::Client::builder()
            .user_agent(concat!("kvraft/", env!("CARGO_PKG_VERSION")))
            .tls_backend_preconfigured(kvraft_net::tls::https_config(self.ca_file.as_deref())?)
            .https_only(!is_on(options, ClientConfigKey::AllowHttp))
            .connect_timeout(CONNECT_TIMEOUT)
            .http1_only();
        if let Some(url) = options.get_config_value(&ClientConfigKey::ProxyUrl) {
            let excluded = options.get_config_value(&ClientConfigKey::ProxyExcludes);
            let excluded = excluded.as_deref().and_then(NoProxy::from_string);
            builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
        }
        Ok(builder.build()?)
    }
}

fn is_on(options: &ClientOptions, key: ClientConfigKey) -> bool {
    let value = options.get_config_value(&key).unwrap_or_default();
    matches!(&*value.to_ascii_lowercase(), "1" | "true" | "on" | "yes" | "y")
}
