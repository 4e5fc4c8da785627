//! Parses the origins in the setting `cors`.

use kvraft_base::Address;
use tonic::codegen::http::Uri;

use super::ConfigError;

/// The entry of `cors` that allows every web page.
pub(crate) const ANY_ORIGIN: &str = "*";

/// Converts an entry of `cors` to the form in which a browser sends it: in lower case, and without
/// a default port or a final slash. `null` is rejected, because any page can send that origin.
pub(crate) fn normalize_origin(entry: &str) -> Result<String, ConfigError> {
    if entry == ANY_ORIGIN {
        return Ok(entry.to_owned());
    }
    let lower = entry.to_ascii_lowercase();
    let origin = lower.strip_suffix('/').unwrap_or(&lower);
    let address = Address::new(origin);
    let has_only_host = origin.contains("://") && !address.target.contains(['/', '?', '#', '@']);
    if origin.parse::<Uri>().is_err() || !has_only_host {
        let why = format!(
            "{entry:?} is not an origin: write SCHEME://HOST or SCHEME://HOST:PORT without a \
             path, as in https://app.example.org"
        );
        return Err(ConfigError::of("cors", &why));
    }
    let without_port = match address.scheme {
        Some("http") => origin.strip_suffix(":80"),
        Some("https") => origin.strip_suffix(":443"),
        _ => None,
    };
    Ok(without_port.unwrap_or(origin).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_take_the_form_that_browsers_send() {
        for (entry, expected) in [
            ("*", "*"),
            ("HTTPS://App.example:443/", "https://app.example"),
            ("http://a:80", "http://a"),
            ("http://a:443", "http://a:443"),
            ("http://[::1]:8080", "http://[::1]:8080"),
            ("chrome-extension://abc", "chrome-extension://abc"),
        ] {
            assert_eq!(normalize_origin(entry).unwrap(), expected);
        }
        for entry in ["", "null", "a", "a:80", "http://", "http://a/b", "http://u@a", "http://a b"]
        {
            let error = normalize_origin(entry).unwrap_err().to_string();
            assert!(error.starts_with("cors: ") && error.contains("SCHEME://HOST"), "{error}");
        }
    }
}
