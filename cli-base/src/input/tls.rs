//! TLS settings from flags, the environment and configuration files.

use std::path::PathBuf;

use annulus_security::{Mode, Tls, TlsFiles};
use clap::{
    Args,
    builder::{OsStringValueParser, TypedValueParser},
};

use crate::exit::{Failure, Result};

/// Every environment variable that configures TLS.
pub const VARIABLES: [&str; 4] = [
    "ANNULUS_TLS_CA",
    "ANNULUS_TLS_CERT",
    "ANNULUS_TLS_KEY",
    "ANNULUS_TLS_MODE",
];

// Help hides the variables' values, because a key may have been put there instead of its path.
/// The credentials of a process.
#[derive(Clone, Debug, Default, Args)]
pub struct TlsArgs {
    /// Trusted CA certificates (PEM)
    #[arg(long, global = true, help_heading = "Global options")]
    #[arg(value_name = "FILE", env = "ANNULUS_TLS_CA", hide_env_values = true, value_parser = any_path())]
    pub tls_ca: Option<PathBuf>,
    /// Certificate to authenticate with (PEM)
    #[arg(long, global = true, help_heading = "Global options")]
    #[arg(value_name = "FILE", env = "ANNULUS_TLS_CERT", hide_env_values = true, value_parser = any_path())]
    pub tls_cert: Option<PathBuf>,
    /// The certificate's private key (PEM)
    #[arg(long, global = true, help_heading = "Global options")]
    #[arg(value_name = "FILE", env = "ANNULUS_TLS_KEY", hide_env_values = true, value_parser = any_path())]
    pub tls_key: Option<PathBuf>,
}

/// Unlike clap's parser, accepts an empty variable.
fn any_path() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

fn nonempty(path: &Option<PathBuf>) -> Option<PathBuf> {
    path.clone().filter(|path| !path.as_os_str().is_empty())
}

impl From<TlsFiles> for TlsArgs {
    fn from(files: TlsFiles) -> Self {
        Self {
            tls_ca: Some(files.ca),
            tls_cert: Some(files.cert),
            tls_key: Some(files.key),
        }
    }
}

impl TlsArgs {
    /// Uses a configuration file's value for each path that no flag or variable sets.
    pub fn or(&self, ca: Option<PathBuf>, cert: Option<PathBuf>, key: Option<PathBuf>) -> Self {
        Self {
            tls_ca: nonempty(&self.tls_ca).or(ca),
            tls_cert: nonempty(&self.tls_cert).or(cert),
            tls_key: nonempty(&self.tls_key).or(key),
        }
    }

    /// Loads the credentials. Returns `None` only if there is no TLS setting at all.
    pub fn load(&self, mode: Option<Mode>) -> Result<Option<Tls>> {
        let files = match [&self.tls_ca, &self.tls_cert, &self.tls_key].map(nonempty) {
            [Some(ca), Some(cert), Some(key)] => TlsFiles { ca, cert, key },
            [None, None, None] if mode.is_none() => return Ok(None),
            [None, _, _] => return Err(missing("ca")),
            [_, None, _] => return Err(missing("cert")),
            [_, _, None] => return Err(missing("key")),
        };
        Tls::load_with_mode(files, mode.unwrap_or_default())
            .map(Some)
            .map_err(|error| {
                Failure::usage(
                    error,
                    "check --tls-ca, --tls-cert and --tls-key, or see `annulus cert --help`",
                )
            })
    }
}

fn missing(file: &str) -> Failure {
    let variable = file.to_uppercase();
    Failure::usage(
        format!("--tls-{file} is missing: TLS needs a CA, a certificate and a key"),
        format!("pass --tls-{file}, or set ANNULUS_TLS_{variable}"),
    )
}

/// A daemon's stage in the migration from plaintext to TLS.
#[derive(Clone, Debug, Default, Args)]
pub struct ModeArgs {
    /// Stage of a migration to TLS: accept, prefer or require. The first two also admit
    /// unauthenticated plaintext [default: require]
    #[arg(long, env = "ANNULUS_TLS_MODE", value_name = "MODE")]
    pub tls_mode: Option<String>,
}

impl ModeArgs {
    /// The mode given here, or else in the configuration file.
    pub fn or(&self, file: Option<String>) -> Result<Option<Mode>> {
        let name = self
            .tls_mode
            .clone()
            .filter(|name| !name.is_empty())
            .or(file);
        name.map(|name| name.parse())
            .transpose()
            .map_err(|error| Failure::usage(error, "correct --tls-mode"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_tls_settings_fail_instead_of_falling_back_to_plaintext() {
        let none = TlsArgs::default();
        assert!(none.load(None).expect("plaintext").is_none());
        assert!(none.load(Some(Mode::Require)).is_err());
        let failure = none
            .or(Some("a".into()), Some("b".into()), None)
            .load(None)
            .expect_err("no key");
        assert!(
            failure.to_string().contains("--tls-key is missing"),
            "{failure}"
        );
    }

    #[test]
    fn only_a_nonempty_value_overrides_the_file() {
        let flags = TlsArgs {
            tls_ca: Some("flag".into()),
            tls_cert: Some("".into()),
            tls_key: None,
        };
        let file = || Some(PathBuf::from("file"));
        let merged = flags.or(file(), file(), file());
        assert_eq!(
            [merged.tls_ca, merged.tls_cert, merged.tls_key],
            [flags.tls_ca, file(), file()]
        );
    }
}
