//! The TOML loader of every daemon. An unknown key is an error that names the nearest known key.

use std::path::{Path, PathBuf};

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error},
};

use super::keys::Keys;
pub use crate::input::config::{as_flag, duration};
use crate::{
    exit::{Failure, Result},
    input::{Global, values},
};

#[derive(Default, Deserialize)]
#[serde(default)]
struct GlobalKeys {
    #[serde(deserialize_with = "list")]
    control: Option<Vec<String>>,
    tls_ca: Option<PathBuf>,
    tls_cert: Option<PathBuf>,
    tls_key: Option<PathBuf>,
}

/// The similarity, from 0 to 1, above which a known key is suggested for an unknown one.
const MIN_SIMILARITY: f64 = 0.6;

/// A configuration file whose keys are all known. The default is an empty file.
#[derive(Default)]
pub struct File {
    /// The start of error messages, which names the file.
    pub prefix: String,
    text: String,
}

impl File {
    /// Reads `path`, if given. Keys are checked before values, so that a misspelled required key is
    /// reported as misspelled rather than missing.
    pub fn load(path: Option<&Path>, keys: Keys) -> Result<Self> {
        let Some(path) = path else {
            return Ok(Self::default());
        };
        let prefix = format!("configuration {}: ", path.display());
        let text = annulus_util::read_toml_text(path).map_err(|error| {
            Failure::usage(
                format!("{prefix}{error}"),
                "pass a readable file to --config, or pass the settings as flags",
            )
        })?;
        let file = Self { prefix, text };
        // Check this first, because a TOML syntax error would print a line of the private key.
        if file.text.contains("PRIVATE KEY-----") {
            return Err(file.invalid("it contains a private key; tls_key takes the path of a file"));
        }
        check_keys(&file.parse()?, "", keys).map_err(|message| file.invalid(&message))?;
        Ok(file)
    }

    /// Reads the keys that `T` has, and ignores the others.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        toml::from_str(&self.text).map_err(|error| self.invalid(&plain_message(&error)))
    }

    /// `flags`, with the file's endpoints and TLS files where no flag or variable sets them.
    pub fn global(&self, flags: &Global) -> Result<Global> {
        let (file, mut global) = (self.parse::<GlobalKeys>()?, flags.clone());
        global.tls = flags.tls.or(file.tls_ca, file.tls_cert, file.tls_key);
        if let Some(control) = file.control.filter(|_| !flags.endpoints_given) {
            values::endpoints(&control, "control")?;
            global.endpoints = values::items(&control).map(str::to_owned).collect();
        }
        Ok(global)
    }

    fn invalid(&self, message: &str) -> Failure {
        Failure::usage(
            format!("{}{message}", self.prefix),
            "correct the file; the configuration reference lists every key",
        )
    }
}

/// Reads an array of strings, or one string in the form that the flag takes.
pub fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    match toml::Value::deserialize(from)? {
        toml::Value::String(text) => Ok(Some(vec![text])),
        other => other.try_into().map_err(D::Error::custom),
    }
}

/// The parser's message, with Rust type names replaced by plain words.
fn plain_message(error: &toml::de::Error) -> String {
    error
        .to_string()
        .trim_end()
        .replace("a nonzero u64", "a number from 1")
        .replace("a nonzero u32", "a number from 1 to 4294967295")
        .replace("expected u32", "expected a number, at most 4294967295")
        .replace("expected u64", "expected a number")
        .replace("invalid socket address syntax", "not an address as IP:PORT")
        .replace('\n', "\n    ")
}

fn check_keys(table: &toml::Table, prefix: &str, keys: Keys) -> Result<(), String> {
    let known = keys.known();
    for (key, value) in table {
        let full = format!("{prefix}{key}");
        let inner = format!("{full}.");
        let is_table = known.iter().any(|known| known.starts_with(&inner));
        if !is_table && !known.contains(&full.as_str()) {
            return Err(unknown(&full, keys));
        }
        match value {
            toml::Value::Table(table) => check_keys(table, &inner, keys)?,
            toml::Value::Array(items) => {
                for table in items.iter().filter_map(toml::Value::as_table) {
                    check_keys(table, &inner, keys)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn unknown(found: &str, keys: Keys) -> String {
    for other in keys.2 {
        if other.known().contains(&found) {
            let [other, own] = [*other, keys].map(|keys| format!("annulus {}", keys.0));
            return format!("`{found}` is a key of `{other}`, not of `{own}`");
        }
    }
    let known = keys.known();
    match annulus_util::nearest_key(found, &known).filter(|(_, score)| *score >= MIN_SIMILARITY) {
        Some((nearest, _)) => format!("unknown key `{found}`; did you mean `{nearest}`?"),
        None => format!(
            "unknown key `{found}`; expected one of {}",
            known.join(", ")
        ),
    }
}

/// The value of a flag or its key in the file, or a usage error that names both.
pub fn required<T>(value: Option<T>, flag: &str, key: &str) -> Result<T> {
    value.ok_or_else(|| {
        Failure::usage(
            format!("{flag} is missing"),
            format!("pass {flag}, or set {key} in the --config file"),
        )
    })
}

/// Both values or neither, for a certificate and its key. The flags are `--NAME-cert` and `--NAME-key`.
pub fn pair<T>(name: &str, cert: Option<T>, key: Option<T>) -> Result<Option<(T, T)>> {
    if cert.is_none() && key.is_none() {
        return Ok(None);
    }
    Ok(Some((
        required(cert, &format!("--{name}-cert"), &format!("{name}_cert"))?,
        required(key, &format!("--{name}-key"), &format!("{name}_key"))?,
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    struct Example {
        listen: Option<String>,
        #[serde(default)]
        limits: Limits,
    }
    #[derive(Debug, Default, Deserialize)]
    struct Limits {
        soak_ms: Option<u64>,
    }
    const KEYS: Keys = Keys(
        "serve",
        &["listen limits limits.soak_ms"],
        &[Keys("kv serve", &["node"], &[])],
    );

    fn parse(text: &str) -> Result<Example> {
        let file = crate::daemon::testing::file(text);
        File::load(Some(file.path()), KEYS)?.parse()
    }

    fn refused(text: &str) -> String {
        parse(text).expect_err(text).to_string()
    }

    #[test]
    fn known_keys_are_read() {
        let text = "listen = \"127.0.0.1:1\"\n[limits]\nsoak_ms = 5\n";
        let example: Example = parse(text).expect("all known");
        assert_eq!(example.listen.as_deref(), Some("127.0.0.1:1"));
        assert_eq!(example.limits.soak_ms, Some(5));
    }

    #[test]
    fn an_unknown_key_names_the_nearest_known_one_if_any_is_near() {
        let message = refused("lisen = 1\n");
        assert!(
            message.contains("unknown key `lisen`; did you mean `listen`?"),
            "{message}"
        );
        let message = refused("[limits]\nsoak = 1\n");
        assert!(
            message.contains("did you mean `limits.soak_ms`"),
            "{message}"
        );
        let message = refused("colour = 1\n");
        assert!(!message.contains("did you mean"), "{message}");
    }

    #[test]
    fn a_key_of_another_daemon_is_reported_with_that_daemons_name() {
        let message = refused("node = \"n1\"\n");
        let expected = "`node` is a key of `annulus kv serve`, not of `annulus serve`";
        assert!(message.contains(expected), "{message}");
    }

    #[test]
    fn a_value_of_the_wrong_kind_is_an_error_with_its_line() {
        let message = refused("[limits]\nsoak_ms = \"x\"\n");
        assert!(message.contains("line 2"), "{message}");
    }
}
