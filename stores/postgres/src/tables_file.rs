//! Reads a whole tables file. [`Config`] has public fields, so it cannot gain the keys that are newer.

use std::{
    collections::BTreeMap,
    ops::{Deref, RangeInclusive},
    path::{Path, PathBuf},
    time::Duration,
};

use bytesize::ByteSize;
use serde::Deserialize;
use toml::{
    Spanned,
    de::{DeTable, DeValue, Deserializer},
};

use crate::{Config, Error, ReferenceTable, TlsMode};

const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSES: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(60);

/// Everything in a tables file. It dereferences to the file's [`Config`].
#[derive(Clone, Debug)]
pub struct TablesFile {
    pub(crate) config: Config,
    /// The tables that stay on each member, with rows of its own.
    pub(crate) locals: Vec<ReferenceTable>,
    /// The publications and replication slots that are prepared for moves.
    pub(crate) allow_consumers: Vec<String>,
    /// The reference tables that may differ between shards, as `name` or `schema.name`, and such columns, as
    /// `schema.name.column`.
    pub(crate) allow_differences: Vec<String>,
    /// The unique indexes and exclusion constraints that need to hold only within a shard, as `name` or `schema.name`.
    pub(crate) unique_per_shard: Vec<String>,
    /// The tables whose drafted entries the user has yet to check.
    pub(crate) undecided: Vec<String>,
    /// How long the mover may hold up a slot's new transactions while it waits for the open ones.
    pub(crate) max_pause: Duration,
    /// How a new shard follows the shared tables that change.
    pub(crate) shared: Option<Shared>,
    /// False for `verify-ca`, which [`Config`] has as `verify-full`.
    pub(crate) verifies_host: bool,
    /// Whether the user chose the TLS mode.
    pub(crate) has_tls_mode: bool,
    /// Whether the TLS settings come from libpq's variables, and not from a file.
    pub(crate) takes_tls_from_environment: bool,
    /// Whether a password may go to another host without a chosen TLS mode.
    pub(crate) insecure_secrets: bool,
    /// Whether the login is that of a test database's owner.
    pub(crate) is_for_tests: bool,
    capacity: Option<Capacity>,
    capacities: BTreeMap<String, Capacity>,
}

/// The `[shared]` section.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Shared {
    pub publication: String,
    /// Has the connection string with which a shard reaches the publication.
    pub connection_file: PathBuf,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NewerKeys {
    local: Vec<ReferenceTable>,
    allow_consumers: Vec<String>,
    allow_differences: Vec<String>,
    unique_per_shard: Vec<String>,
    undecided: Vec<String>,
    max_pause: Option<MaxPause>,
    shared: Option<Shared>,
    capacity: Option<Capacity>,
    capacities: BTreeMap<String, Capacity>,
}

const NEWER_KEYS: [&str; 9] = [
    "undecided",
    "shared",
    "local",
    "allow_consumers",
    "allow_differences",
    "unique_per_shard",
    "max_pause",
    "capacity",
    "capacities",
];

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
struct Capacity(u64);

impl TryFrom<String> for Capacity {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        // The parser ignores case, so it would read gigabits as gigabytes.
        match text.parse() {
            Ok(ByteSize(bytes @ 1..)) if bytes < u64::MAX && text.ends_with('B') => Ok(Self(bytes)),
            _ => Err("expected a size such as \"500GB\" or \"1TiB\""),
        }
    }
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct MaxPause(Duration);

impl TryFrom<String> for MaxPause {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let pause = humantime::parse_duration(&text)
            .ok()
            .filter(|pause| MAX_PAUSES.contains(pause));
        pause
            .map(Self)
            .ok_or("expected a time from \"100ms\" to \"60s\"")
    }
}

impl TablesFile {
    /// Reads a tables file. Relative paths in it start at the file's directory.
    ///
    /// # Errors
    /// [`Error::File`] if it is unreadable or invalid.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = annulus_util::read_toml_text(path).map_err(|error| Error::file(path, error))?;
        let mut file = Self::parse(&text).map_err(|reason| Error::file(path, reason))?;
        let directory = path.parent().unwrap_or(Path::new(""));
        file.config.resolve_paths(directory);
        if let Some(shared) = &mut file.shared {
            shared.connection_file = directory.join(&shared.connection_file);
        }
        Ok(file)
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let file = Self::decode(text).map_err(|error| {
            // The parser's own `Display` quotes the line, which may hold a misplaced password.
            match error.span().filter(|span| span.end > 0) {
                Some(span) => {
                    let before = text.bytes().take(span.start);
                    let line = 1 + before.filter(|&byte| byte == b'\n').count();
                    format!("line {line}: {}", error.message())
                }
                None => error.message().to_owned(),
            }
        })?;
        file.config.validate(&file.locals)?;
        if !file.verifies_host && file.tls.ca.is_none() {
            return Err("[tls] mode \"verify-ca\" needs a `ca`, because anyone can get a certificate from a public one".to_owned());
        }
        Ok(file)
    }

    fn decode(text: &str) -> Result<Self, toml::de::Error> {
        let mut document = DeTable::parse(text)?;
        let newer = NewerKeys::deserialize(Deserializer::from(document.clone()))?;
        for key in NEWER_KEYS {
            document.get_mut().remove(key);
        }
        let (mut verifies_host, mut has_tls_mode) = (true, false);
        if let Some(DeValue::Table(tls)) = document.get_mut().get_mut("tls").map(Spanned::get_mut)
            && let Some(DeValue::String(mode)) = tls.get_mut("mode").map(Spanned::get_mut)
        {
            has_tls_mode = true;
            if mode == "verify-ca" {
                (*mode, verifies_host) = ("verify-full".into(), false);
            }
        }
        Ok(Self {
            verifies_host,
            has_tls_mode,
            takes_tls_from_environment: false,
            insecure_secrets: false,
            is_for_tests: false,
            shared: newer.shared,
            config: Config::deserialize(Deserializer::from(document))?,
            locals: newer.local,
            allow_consumers: newer.allow_consumers,
            allow_differences: newer.allow_differences,
            unique_per_shard: newer.unique_per_shard,
            undecided: newer.undecided,
            max_pause: newer.max_pause.map_or(DEFAULT_MAX_PAUSE, |pause| pause.0),
            capacity: newer.capacity,
            capacities: newer.capacities,
        })
    }

    /// The bytes that a node's server may use for its databases and its WAL, if the file declares that.
    pub(crate) fn capacity_of(&self, node: &str) -> Option<u64> {
        Some(self.capacities.get(node).or(self.capacity.as_ref())?.0)
    }

    /// A notice for each capacity that belongs to none of the ring's nodes.
    pub(crate) fn unknown_capacities(&self, nodes: &[annulus_mover::Member]) -> Vec<String> {
        let unknown = self
            .capacities
            .keys()
            .filter(|name| nodes.iter().all(|member| member.node != **name));
        unknown
            .map(|name| {
                format!(
                    "the tables file has a capacity for {name:?}, but the ring has no such node"
                )
            })
            .collect()
    }

    /// Whether `allow_differences` lists this reference table.
    pub(crate) fn may_differ(&self, schema: &str, table: &str) -> bool {
        let qualified = format!("{schema}.{table}");
        self.allow_differences
            .iter()
            .any(|listed| *listed == qualified || listed == table)
    }

    /// The reference and local tables.
    pub(crate) fn staying(&self) -> impl Iterator<Item = &ReferenceTable> {
        self.references.iter().chain(&self.locals)
    }
}

impl From<Config> for TablesFile {
    fn from(config: Config) -> Self {
        Self {
            has_tls_mode: config.tls.mode != TlsMode::default(),
            takes_tls_from_environment: false,
            insecure_secrets: false,
            config,
            locals: Vec::new(),
            shared: None,
            verifies_host: true,
            is_for_tests: false,
            allow_consumers: Vec::new(),
            allow_differences: Vec::new(),
            unique_per_shard: Vec::new(),
            undecided: Vec::new(),
            max_pause: DEFAULT_MAX_PAUSE,
            capacity: None,
            capacities: BTreeMap::new(),
        }
    }
}

impl Deref for TablesFile {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}
