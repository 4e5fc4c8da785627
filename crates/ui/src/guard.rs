//! Keeps other websites and other local users away from the page.
//!
//! A random token is the first segment of every path, which stops other local users and cross-site
//! requests. `Host` must be a loopback name, which stops DNS rebinding. `Origin`, if present, must
//! be the page itself. No cookie is used, because browsers send cookies to every port of a host.

use anyhow::{Result, anyhow};
use axum::http::{HeaderMap, header};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::rand::{SecureRandom as _, SystemRandom};

pub(crate) struct Guard {
    token: String,
    port: u16,
}

impl Guard {
    pub(crate) fn new(port: u16) -> Result<Self> {
        let mut secret = [0; 18];
        SystemRandom::new().fill(&mut secret).map_err(|_| anyhow!("cannot generate a token"))?;
        Ok(Self { token: URL_SAFE_NO_PAD.encode(secret), port })
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}/{}/", self.port, self.token)
    }

    /// Returns the part of `path` after the token, or `None` if the request must be rejected.
    pub(crate) fn admit<'a>(&self, headers: &HeaderMap, path: &'a str) -> Option<&'a str> {
        let host = headers.get(header::HOST)?.to_str().ok()?;
        // Accept any port, so that the page works through `ssh -L`.
        let (name, port) = host.split_once(':').unwrap_or((host, "80"));
        let is_loopback = matches!(name, "127.0.0.1" | "localhost") && port.parse::<u16>().is_ok();
        let own = format!("http://{host}");
        let is_same_origin = headers.get_all(header::ORIGIN).iter().all(|origin| *origin == own);
        let (token, rest) = path.strip_prefix('/')?.split_once('/')?;
        (is_loopback && is_same_origin && self.is_token(token)).then_some(rest)
    }

    /// Compares all bytes, so that the response time does not reveal a matching prefix.
    fn is_token(&self, text: &str) -> bool {
        let pairs = text.bytes().zip(self.token.bytes());
        let difference = pairs.fold(0, |all, (left, right)| all | (left ^ right));
        text.len() == self.token.len() && std::hint::black_box(difference) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::{Guard, HeaderMap, header};

    fn admit(host: Option<&str>, origin: Option<&str>, path: &str) -> Option<String> {
        let named = [(header::HOST, host), (header::ORIGIN, origin)].into_iter();
        let headers: HeaderMap =
            named.filter_map(|(name, value)| Some((name, value?.parse().unwrap()))).collect();
        Guard { token: "secret".to_owned(), port: 7 }.admit(&headers, path).map(ToOwned::to_owned)
    }

    #[test]
    fn request_needs_the_token_a_loopback_host_and_the_same_origin() {
        let host = Some("127.0.0.1:7");
        assert_eq!(admit(host, None, "/secret/").as_deref(), Some(""));
        let tunnel = admit(Some("localhost:9"), Some("http://localhost:9"), "/secret/api/key");
        assert_eq!(tunnel.as_deref(), Some("api/key"));
        for path in ["/", "//", "/api/key", "/secre/", "/secrets/", "/Secret/", "/x/secret/"] {
            assert_eq!(admit(host, None, path), None, "{path}");
        }
        for host in ["a.example:7", "127.0.0.1.example:7", "localhost:7@a.example", ""] {
            assert_eq!(admit(Some(host), None, "/secret/"), None, "{host}");
        }
        assert_eq!(admit(None, None, "/secret/"), None);
        for origin in ["null", "http://a.example", "http://127.0.0.1:8", "https://127.0.0.1:7"] {
            assert_eq!(admit(host, Some(origin), "/secret/"), None, "{origin}");
        }
    }

    #[test]
    fn tokens_differ() {
        assert_ne!(Guard::new(7).unwrap().url(), Guard::new(7).unwrap().url());
    }
}
