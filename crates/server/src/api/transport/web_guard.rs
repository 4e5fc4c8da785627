//! Rejects the requests of web pages, unless `cors` lists their origin.
//!
//! A browser lets any page send requests to the ports of its machine and network. It marks them
//! with headers that ordinary clients do not send:
//! - `Origin` is on every request other than a GET or HEAD, and so on every call of the API. That
//!   holds even if the page has pointed its own host name at this server (DNS rebinding);
//! - `Sec-Fetch-Site` marks another site's GET, if it goes to a loopback or TLS address;
//! - a GET after DNS rebinding has neither header, but its `Host` is the page's name.
//!
//! Invariant: a client that sends no `Origin` and does not imitate a browser is never rejected.

use std::net::IpAddr;

use kvraft_base::without_scheme;
use parking_lot::Mutex;
use tonic::{
    Status,
    body::Body,
    codegen::http::{HeaderValue, Request, Response, StatusCode, header},
};

use super::gateway::{self, authority, without_port};
use crate::{
    config::{ANY_ORIGIN, ServerConfig, normalize_origin},
    net::listener::LogThrottle,
};

/// The maximum length of an origin in a response or a log line.
const ORIGIN_CHARS_MAX: usize = 200;

/// Decides which web pages may use an HTTP port. The default allows none.
#[derive(Debug, Default)]
pub struct WebGuard {
    origins: Vec<String>,
    /// This server's host names, which no foreign page can have.
    hosts: Vec<String>,
    throttle: Mutex<LogThrottle>,
}

/// The origin of an admitted request, if it has one.
#[derive(Debug)]
pub struct AllowedOrigin(Option<HeaderValue>);

/// The reason why a request was rejected, and the fix.
#[derive(Debug)]
pub struct Forbidden(String);

impl WebGuard {
    pub(crate) fn new(config: &ServerConfig) -> Self {
        // `ServerConfig::validate` reports an invalid origin.
        let origins = config.cors.iter().filter_map(|entry| normalize_origin(entry).ok());
        let own = config.own_info();
        let advertised = own.client_addresses.iter().chain(&own.peer_addresses);
        let hosts = advertised.map(|address| without_port(without_scheme(address)).to_owned());
        let hosts = hosts.chain(config.host_whitelist.iter().cloned()).collect();
        Self { origins: origins.collect(), hosts, throttle: Mutex::default() }
    }

    /// Checks a request, which has arrived over TLS if `is_secure`.
    ///
    /// # Errors
    /// [`Forbidden`], which is also logged at a bounded rate.
    pub fn admit<B>(
        &self,
        request: &Request<B>,
        is_secure: bool,
    ) -> Result<AllowedOrigin, Forbidden> {
        let Some(reason) = self.find_objection(request, is_secure) else {
            return Ok(AllowedOrigin(request.headers().get(header::ORIGIN).cloned()));
        };
        let message = format!("rejected a request from a web page: {reason}");
        let count = self.throttle.lock().add();
        if let Some(count) = count {
            tracing::warn!(count, "{message}");
        }
        Err(Forbidden(message))
    }

    fn find_objection<B>(&self, request: &Request<B>, is_secure: bool) -> Option<String> {
        let headers = request.headers();
        if headers.contains_key(header::ORIGIN) {
            let origins = headers.get_all(header::ORIGIN).iter();
            let mut origins = origins.map(|origin| String::from_utf8_lossy(origin.as_bytes()));
            let origin = quote(&origins.find(|origin| !self.allows(origin))?);
            return Some(format!(
                "the origin {origin} is not allowed. If you trust that page, add its origin to \
                 the server's setting cors"
            ));
        }
        if is_embedded_by_other_site(request) && !self.allows(ANY_ORIGIN) {
            return Some("another site has embedded this URL. Open it directly".to_owned());
        }
        // With TLS, the browser has verified that the name belongs to this server.
        if is_secure || !is_from_browser(request) {
            return None;
        }
        let authority = authority(request).to_ascii_lowercase();
        let origin = format!("http://{authority}");
        (!self.is_own_host(without_port(&authority)) && !self.allows(&origin)).then(|| {
            format!(
                "{} is not a known name of this server, and may be used for DNS rebinding. Use \
                 the IP address, or add that origin to the server's setting cors",
                quote(&origin)
            )
        })
    }

    fn allows(&self, origin: &str) -> bool {
        self.origins.iter().any(|allowed| allowed == ANY_ORIGIN || allowed == origin)
    }

    fn is_own_host(&self, host: &str) -> bool {
        host == "localhost"
            || host.parse::<IpAddr>().is_ok()
            || self.hosts.iter().any(|own| own.eq_ignore_ascii_case(host))
    }
}

/// Whether another site's page loads this URL as an image, script or frame. Following a link, such
/// as the one to `/metrics` on a Prometheus page, does not count.
fn is_embedded_by_other_site<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site" || site == "same-site")
        && headers.get("sec-fetch-dest").is_none_or(|destination| destination != "document")
}

/// Tests two headers, because PowerShell and some monitors also call themselves Mozilla, and
/// Node.js also sends `Accept-Language`.
fn is_from_browser<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
        && headers.contains_key(header::ACCEPT_LANGUAGE)
}

fn quote(origin: &str) -> String {
    format!("{:?}", origin.chars().take(ORIGIN_CHARS_MAX).collect::<String>())
}

impl AllowedOrigin {
    /// Adds the CORS headers with which the browser lets the page read `response`.
    pub(crate) fn share(self, mut response: Response<Body>) -> Response<Body> {
        let Some(origin) = self.0 else { return response };
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        for (name, value) in [
            (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, OPTIONS"),
            (header::ACCESS_CONTROL_ALLOW_HEADERS, "authorization, content-type, grpc-timeout"),
            (header::VARY, "origin"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

impl Forbidden {
    /// The response with status 403.
    #[must_use]
    pub fn into_response(self) -> Response<Body> {
        gateway::respond(StatusCode::FORBIDDEN, gateway::TEXT, format!("kvraft: {}\n", self.0))
    }

    pub(super) fn into_status(self) -> Status {
        Status::permission_denied(format!("kvraft: {}", self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROWSER: &str = "user-agent: Mozilla/5.0|accept-language: en";

    /// `headers` are separated by `|`.
    fn admits(cors: &[&str], headers: &str, is_secure: bool) -> bool {
        let address = "127.0.0.1:1".parse().unwrap();
        let mut config = ServerConfig::alone("data".into(), address, address);
        config.cors = cors.iter().map(|origin| (*origin).to_owned()).collect();
        config.host_whitelist = vec!["listed".to_owned(), "*".to_owned()];
        config.members[0].client = "http://Advertised:2379".to_owned();
        let headers = headers.split('|').filter_map(|line| line.split_once(": "));
        let request = headers.fold(Request::builder(), |it, (name, value)| it.header(name, value));
        WebGuard::new(&config).admit(&request.body(()).unwrap(), is_secure).is_ok()
    }

    #[test]
    fn only_listed_origins_are_admitted() {
        let cors = ["https://app:443"];
        for is_secure in [false, true] {
            assert!(admits(&cors, "origin: https://app", is_secure));
            for origin in ["null", "", "http://app", "https://app:8", "https://app.example"] {
                let headers = format!("origin: {origin}");
                assert!(!admits(&cors, &headers, is_secure), "{origin}");
                assert!(admits(&["*"], &headers, is_secure), "{origin}");
            }
            assert!(!admits(&cors, "origin: https://app|origin: null", is_secure));
            assert!(!admits(&[], "host: localhost:1|origin: http://localhost:1", is_secure));
        }
    }

    #[test]
    fn other_sites_may_link_to_a_url_but_not_embed_it() {
        for (site, destination, expected) in [
            ("cross-site", "image", false),
            ("same-site", "iframe", false),
            ("cross-site", "document", true),
            ("none", "document", true),
        ] {
            let headers = format!("sec-fetch-site: {site}|sec-fetch-dest: {destination}");
            assert_eq!(admits(&[], &headers, false), expected, "{headers}");
        }
    }

    #[test]
    fn browser_without_tls_must_use_a_known_host() {
        for host in ["localhost:1", "10.0.0.1:1", "[::1]:1", "listed:1", "advertised:2381"] {
            assert!(admits(&[], &format!("{BROWSER}|host: {host}"), false), "{host}");
        }
        let rebound = format!("{BROWSER}|host: page.example:1");
        assert!(!admits(&[], &rebound, false));
        assert!(admits(&[], &rebound, true));
        assert!(admits(&["http://page.example:1"], &rebound, false));
    }

    #[test]
    fn ordinary_clients_may_use_any_host() {
        for headers in [
            "user-agent: curl/8.5.0",
            "user-agent: node|accept-language: *|sec-fetch-mode: cors",
            "user-agent: Mozilla/5.0 (Linux; en-US) PowerShell/7.4.0",
            "user-agent: Go-http-client/1.1|referer: http://any:1//version",
        ] {
            assert!(admits(&[], &format!("host: any:1|{headers}"), false), "{headers}");
        }
    }
}
