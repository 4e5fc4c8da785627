//! The auth token setting, in etcd's syntax: `simple`, or `jwt,sign-method=RS256,…`.

use std::{fmt, path::PathBuf, str::FromStr, time::Duration};

use kvraft_base::units::format_exact_millis;

use super::{SettingKind, units, value::Value};

/// The type of token that clients receive at login.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AuthToken {
    /// A token that the cluster's own servers issue and verify.
    #[default]
    Simple,
    /// A JSON Web Token, which may also be issued externally.
    Jwt(JwtSettings),
}

/// Signing settings for JSON Web Tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtSettings {
    /// `RS256`, `ES256`, `HS256` and so on.
    pub sign_method: String,
    /// The verification key file. Optional if there is a signing key.
    pub public_key: Option<PathBuf>,
    /// The signing key file. Without it, tokens must be issued externally.
    pub private_key: Option<PathBuf>,
    /// The lifetime of a token.
    pub time_to_live: Duration,
}

/// A supported signature algorithm for JSON Web Tokens (RFC 7518 §3.1, RFC 8037).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignMethod {
    Hs256,
    Hs384,
    Hs512,
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    EdDsa,
}

impl FromStr for SignMethod {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        Ok(match name {
            "HS256" => Self::Hs256,
            "HS384" => Self::Hs384,
            "HS512" => Self::Hs512,
            "RS256" => Self::Rs256,
            "RS384" => Self::Rs384,
            "RS512" => Self::Rs512,
            "PS256" => Self::Ps256,
            "PS384" => Self::Ps384,
            "PS512" => Self::Ps512,
            "ES256" => Self::Es256,
            "ES384" => Self::Es384,
            "EdDSA" => Self::EdDsa,
            _ => return Err(format!("{name:?} is not a supported sign-method")),
        })
    }
}

impl SignMethod {
    /// Whether the method uses a shared secret instead of a key pair.
    pub(crate) fn is_hmac(self) -> bool {
        matches!(self, Self::Hs256 | Self::Hs384 | Self::Hs512)
    }
}

/// An invalid auth token setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0}: expected simple, or jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m as in etcd"
)]
pub struct AuthTokenError(String);

/// The default lifetime of a JSON Web Token, as in etcd.
const TIME_TO_LIVE_DEFAULT: Duration = Duration::from_secs(300);

impl FromStr for AuthToken {
    type Err = AuthTokenError;

    fn from_str(text: &str) -> Result<Self, AuthTokenError> {
        let mut parts = text.split(',');
        match (parts.next(), text.contains(',')) {
            (Some("simple"), false) => return Ok(Self::Simple),
            (Some("jwt"), _) => {}
            _ => return Err(AuthTokenError(format!("{text:?} is not a token type"))),
        }
        let mut jwt = JwtSettings {
            sign_method: String::new(),
            public_key: None,
            private_key: None,
            time_to_live: TIME_TO_LIVE_DEFAULT,
        };
        for part in parts {
            let unknown_option = || AuthTokenError(format!("{part:?} is not a jwt option"));
            let (key, value) = part.split_once('=').ok_or_else(unknown_option)?;
            match key {
                "sign-method" => value.clone_into(&mut jwt.sign_method),
                "pub-key" => jwt.public_key = Some(value.into()),
                "priv-key" => jwt.private_key = Some(value.into()),
                "ttl" => {
                    let time = units::parse_time(value);
                    let invalid_ttl = |error| AuthTokenError(format!("ttl: {error}"));
                    jwt.time_to_live = time.map_err(invalid_ttl)?;
                }
                _ => return Err(unknown_option()),
            }
        }
        let method: SignMethod = jwt.sign_method.parse().map_err(AuthTokenError)?;
        match (method.is_hmac(), &jwt.public_key, &jwt.private_key) {
            (true, _, None) => {
                Err(AuthTokenError("an HS sign-method needs priv-key, the secret".to_owned()))
            }
            (false, None, None) => {
                Err(AuthTokenError("one of pub-key and priv-key is needed".to_owned()))
            }
            _ => Ok(Self::Jwt(jwt)),
        }
    }
}

impl fmt::Display for AuthToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Jwt(jwt) = self else { return f.write_str("simple") };
        write!(f, "jwt,sign-method={}", jwt.sign_method)?;
        for (name, file) in [("pub-key", &jwt.public_key), ("priv-key", &jwt.private_key)] {
            if let Some(file) = file {
                write!(f, ",{name}={}", file.display())?;
            }
        }
        write!(f, ",ttl={}", format_exact_millis(jwt.time_to_live))
    }
}

impl AuthToken {
    /// The paths of the configured keys.
    pub(super) fn files(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let files = match self {
            Self::Simple => [None, None],
            Self::Jwt(jwt) => [jwt.public_key.as_mut(), jwt.private_key.as_mut()],
        };
        files.into_iter().flatten()
    }
}

impl Value for AuthToken {
    const KIND: SettingKind = SettingKind::Other;

    fn parse(text: &str) -> Result<Self, String> {
        Self::from_str(text).map_err(|error| error.to_string())
    }

    fn to_toml(&self) -> toml::Value {
        self.to_string().into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_syntax_is_parsed() {
        let read = |text: &str| text.parse::<AuthToken>();
        assert_eq!(read("simple"), Ok(AuthToken::Simple));
        let text = "jwt,sign-method=RS256,pub-key=a.pub,priv-key=a.key,ttl=10m";
        assert_eq!(read(text).unwrap().to_string(), text);
        assert_eq!(
            read("jwt,sign-method=HS256,priv-key=s").unwrap(),
            read("jwt,priv-key=s,ttl=5m,sign-method=HS256").unwrap()
        );
        let text = "jwt,sign-method=RS256,priv-key=a.key,ttl=10m";
        assert_eq!(read(text).unwrap().to_string(), text);
        for wrong in [
            "",
            "simple,ttl=5m",
            "jwt",
            "jwt,sign-method=RS1,pub-key=a",
            "jwt,sign-method=RS256",
            "jwt,sign-method=HS256,pub-key=a",
            "jwt,sign-method=HS256,priv-key=a,tt=5m",
            "jwt,sign-method=HS256,priv-key=a,ttl=x",
        ] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
        let error = read("jwt,sign-method=HS256,priv-key=a,ttl=1h30").unwrap_err().to_string();
        assert!(error.starts_with("ttl: \"1h30\" is not a duration"), "{error}");
    }
}
