//! What a client can be told, with the price of each choice.

use std::{collections::BTreeMap, fmt::Display, path::PathBuf, time::Duration};

use annulus_proto::convert::MAX_WATCHER_BYTES;
use annulus_ring::{ClusterId, Endpoint, Epoch, RingName};
use annulus_security::Tls;
use tokio::sync::watch;

use crate::{client::Client, dial::Dial, error::ConfigError};

/// Every setting of a [`Client`]; [`Builder`] makes one.
#[derive(Clone, Debug)]
pub struct Config {
    /// The ring to route by.
    pub ring: RingName,
    /// Servers of the control plane, in any order; one is enough, all are better: the watch
    /// picks at random among those that work.
    pub endpoints: Vec<Endpoint>,
    /// Folder of the last good snapshot, created when missing. Default none: then a start needs
    /// a control plane. Programs may share it; the last writer wins.
    pub cache_dir: Option<PathBuf>,
    /// A file to route by instead of servers: what `annulus ring export` writes, or a client's
    /// `cache_dir` holds. It is read again when it is replaced; epochs only rise. Default none.
    pub file: Option<PathBuf>,
    /// Longest time since a server said that what is held is the newest; beyond it lookups answer
    /// [`crate::LookupError::TooOld`]. Default none: an old ring still names nodes that refuse what they
    /// may not do, and to ask them is mostly better than not to.
    pub max_age: Option<Duration>,
    /// Free text that operators see in status, such as program and host; at most 128 bytes.
    pub name: String,
    /// The only cluster whose snapshots are taken. Default none: the first snapshot tells it,
    /// and it stays for the life of the client.
    pub cluster_id: Option<ClusterId>,
    /// How connections are made.
    pub dial: Dial,
    /// How long a stream may be silent before it counts as broken; any event counts as life.
    /// Default 15 s: three of the servers' progress messages. Lower it to notice a half-open
    /// stream sooner, at the price of reconnecting when a server only pauses.
    pub silence: Duration,
    /// Ceiling of the first pause between tries; the pause is drawn below it. Default 100 ms.
    pub backoff_base: Duration,
    /// Ceiling of every later pause. Default 5 s. Raise it for many thousands of clients; the
    /// price is how long they may take to find a control plane that came back.
    pub backoff_cap: Duration,
    /// How long an open stream may take to bring an epoch that a data node already has before
    /// another server is asked. Default 250 ms.
    pub refresh_patience: Duration,
    /// Least time between two such changes of server: however many answers are stale, and
    /// whatever epoch they claim. Default 1 s.
    pub refresh_interval: Duration,
    /// Whether large snapshots may come packed by gzip. Default false: within one network the
    /// bytes are cheaper than the work. The server packs an epoch once, for whomever it sends it to.
    pub compress: bool,
    /// For whoever serves the ring on, as a relay does: how many readers act by which epoch, to be told to the
    /// servers. Default none.
    pub readers: Option<watch::Receiver<BTreeMap<Epoch, u32>>>,
    /// Seed of jitter and of the order of endpoints; only for simulations that run twice.
    pub seed: Option<u64>,
}

impl Config {
    /// Settings as the fields' docs say.
    #[must_use]
    pub fn new(ring: RingName, endpoints: Vec<Endpoint>) -> Self {
        Self {
            ring,
            endpoints,
            cache_dir: None,
            file: None,
            max_age: None,
            name: concat!("annulus-client ", env!("CARGO_PKG_VERSION")).to_owned(),
            cluster_id: None,
            dial: Dial::default(),
            silence: Duration::from_secs(15),
            backoff_base: Duration::from_millis(100),
            backoff_cap: Duration::from_secs(5),
            refresh_patience: Duration::from_millis(250),
            refresh_interval: Duration::from_secs(1),
            compress: false,
            readers: None,
            seed: None,
        }
    }

    /// Refuses what cannot work.
    ///
    /// # Errors
    /// [`ConfigError`], which names the setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let setting = |setting, why| Err(ConfigError::Setting { setting, why });
        match (self.endpoints.is_empty(), &self.file) {
            (true, None) => return Err(ConfigError::NoEndpoints),
            (false, Some(_)) => return setting("file", "cannot be combined with endpoints"),
            _ => {}
        }
        for endpoint in &self.endpoints {
            self.dial.check(endpoint)?;
        }
        if self.name.len() > MAX_WATCHER_BYTES || self.name.chars().any(char::is_control) {
            return setting(
                "name",
                "at most 128 bytes without control characters are allowed",
            );
        }
        if self.silence.is_zero() {
            return setting("silence", "zero would end every stream at once");
        }
        if self.max_age.is_some_and(|age| age.is_zero()) {
            return setting("max_age", "zero would refuse every lookup");
        }
        if self.backoff_base.is_zero() {
            return setting(
                "backoff_base",
                "zero would be a busy loop while servers are down",
            );
        }
        if self.backoff_cap < self.backoff_base {
            return setting("backoff_cap", "must be at least backoff_base");
        }
        Ok(())
    }
}

/// Builds a [`Client`]; see [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing before `connect_lazy`"]
pub struct Builder {
    ring: String,
    endpoints: Vec<String>,
    change: Config,
}

impl Builder {
    pub(crate) fn new(ring: impl Display) -> Self {
        // The name is checked in `build`; until then any valid one holds the place.
        let place = RingName::new("ring").expect("a plain word is a valid name");
        Self {
            ring: ring.to_string(),
            endpoints: Vec::new(),
            change: Config::new(place, Vec::new()),
        }
    }

    /// Adds servers of the control plane, as `host:port` (with or without `http://`).
    /// An item may be a comma-separated list.
    pub fn endpoints(mut self, endpoints: impl IntoIterator<Item = impl Display>) -> Self {
        self.endpoints
            .extend(endpoints.into_iter().map(|endpoint| endpoint.to_string()));
        self
    }

    /// Keeps the last good snapshot in this folder and starts from it.
    pub fn cache_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.change.cache_dir = Some(dir.into());
        self
    }

    /// Routes by a file alone; no server is ever asked.
    pub fn file(mut self, path: impl Into<PathBuf>) -> Self {
        self.change.file = Some(path.into());
        self
    }

    /// Refuses lookups while no server has confirmed the held snapshot for so long.
    pub fn max_age(mut self, age: Duration) -> Self {
        self.change.max_age = Some(age);
        self
    }

    /// What operators see in status.
    pub fn name(mut self, name: impl Display) -> Self {
        self.change.name = name.to_string();
        self
    }

    /// Takes snapshots of this cluster only.
    pub fn cluster_id(mut self, cluster_id: ClusterId) -> Self {
        self.change.cluster_id = Some(cluster_id);
        self
    }

    /// Connects with mutual TLS, to servers and to data nodes. To share credentials among several
    /// clients, pass clones of one [`Dial::tls`] to [`Self::dial`] instead.
    pub fn tls(mut self, tls: Tls) -> Self {
        self.change.dial = Dial::tls(*self.change.dial.settings(), tls);
        self
    }

    /// Replaces how connections are made. A [`Dial::tcp`] keeps any TLS that is already set.
    pub fn dial(mut self, dial: Dial) -> Self {
        self.change.dial = dial.inherit_tls(&self.change.dial);
        self
    }

    /// Replaces the silence deadline.
    pub fn silence(mut self, silence: Duration) -> Self {
        self.change.silence = silence;
        self
    }

    /// Replaces the first and the largest ceiling of pauses between tries.
    pub fn backoff(mut self, base: Duration, cap: Duration) -> Self {
        (self.change.backoff_base, self.change.backoff_cap) = (base, cap);
        self
    }

    /// Replaces the patience with an open stream, and the least time between two changes of
    /// server, when a data node is known to have a newer epoch.
    pub fn refresh(mut self, patience: Duration, interval: Duration) -> Self {
        (self.change.refresh_patience, self.change.refresh_interval) = (patience, interval);
        self
    }

    /// Lets large snapshots come packed, for narrow links.
    pub fn compress(mut self, compress: bool) -> Self {
        self.change.compress = compress;
        self
    }

    /// See [`Config::readers`].
    pub fn readers(mut self, readers: watch::Receiver<BTreeMap<Epoch, u32>>) -> Self {
        self.change.readers = Some(readers);
        self
    }

    /// Seeds jitter and the order of endpoints, for simulations.
    pub fn seed(mut self, seed: u64) -> Self {
        self.change.seed = Some(seed);
        self
    }

    /// The checked settings.
    ///
    /// # Errors
    /// [`ConfigError`], which names what is wrong.
    pub fn build(self) -> Result<Config, ConfigError> {
        let config = Config {
            ring: RingName::new(&self.ring)?,
            endpoints: parse_endpoints(&self.endpoints)?,
            ..self.change
        };
        config.validate()?;
        Ok(config)
    }

    /// Starts the client: reads the last file, if there is one, and begins to watch. Contacts
    /// nobody before it returns; [`Client::ready`] waits for the first snapshot.
    ///
    /// Reading the file blocks for as long as the disk takes.
    ///
    /// # Errors
    /// [`ConfigError`], which names what is wrong; [`ConfigError::NoRuntime`] outside tokio;
    /// [`ConfigError::File`] where a file was to be routed by and cannot be.
    pub fn connect_lazy(self) -> Result<Client, ConfigError> {
        Client::start(self.build()?)
    }
}

/// Parses comma-separated lists, ignoring spaces and empty items.
pub(crate) fn parse_endpoints(
    lists: impl IntoIterator<Item = impl Display>,
) -> Result<Vec<Endpoint>, ConfigError> {
    let lists: Vec<String> = lists.into_iter().map(|list| list.to_string()).collect();
    let items = lists.iter().flat_map(|list| list.split(','));
    items
        .filter(|item| !item.trim().is_empty())
        .map(parse_endpoint)
        .collect()
}

/// An endpoint as people write it.
pub(crate) fn parse_endpoint(text: &str) -> Result<Endpoint, ConfigError> {
    let bare = text.trim();
    let bare = bare.strip_prefix("http://").unwrap_or(bare);
    Ok(Endpoint::new(bare.strip_suffix('/').unwrap_or(bare))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_lists_are_split_and_trimmed() {
        let builder = Builder::new("cache").endpoints(["a:1, http://b:2/,", " c:3\n"]);
        let expected = ["a:1", "b:2", "c:3"].map(|text| Endpoint::new(text).unwrap());
        assert_eq!(builder.build().unwrap().endpoints, expected);
    }

    #[test]
    fn bad_settings_are_named() {
        let good = || Builder::new("cache").endpoints(["127.0.0.1:7000", "http://[::1]:7001/"]);
        assert!(good().build().is_ok());
        let message = |builder: Builder| builder.build().unwrap_err().to_string();
        assert!(message(Builder::new("cache")).contains("no control-plane endpoint"));
        assert!(message(Builder::new("").endpoints(["a:1"])).contains("ring name is empty"));
        assert!(message(good().endpoints(["a"])).contains("not host:port"));
        assert!(message(good().endpoints(["a%:1"])).contains("a%:1"));
        assert!(message(good().name("x".repeat(129))).starts_with("name"));
        assert!(message(good().name("a\nb")).starts_with("name"));
        assert!(message(good().file("x")).starts_with("file"));
        assert!(message(good().max_age(Duration::ZERO)).starts_with("max_age"));
        assert!(message(good().silence(Duration::ZERO)).starts_with("silence"));
        let (zero, second) = (Duration::ZERO, Duration::from_secs(1));
        assert!(message(good().backoff(zero, second)).starts_with("backoff_base"));
        assert!(message(good().backoff(second * 2, second)).starts_with("backoff_cap"));
    }
}
