//! Finds the servers behind both proxies, by sending a read-only script to a fixed sample of names.

use std::{cell::RefCell, collections::HashMap};

use redis::InfoDict;
use tracing::warn;

use super::{Import, ImportError, Result, endpoint::Endpoint, tracking::Tracker};

const SCRIPT: &str = "local info = redis.call('INFO', 'server') .. redis.call('INFO', 'stats') \
    return {info:match('run_id:(%x+)'), info:match('tcp_port:(%d+)'), info:match('evicted_keys:(%d+)')}";
/// Misses a server with a tenth of the average share in fewer than one of 500 pools.
const NAMES_PER_SERVER: usize = 64;
const SCRIPT_ATTEMPTS: u32 = 3;

/// The script's result: a server's `run_id`, port and number of evictions.
type Answer = (String, u16, u64);

/// Names that differ only in a suffix would cluster under twemproxy's default hash.
fn name(index: usize) -> String {
    sha1_smol::Sha1::from(index.to_be_bytes())
        .digest()
        .to_string()
}

/// How to ask one proxy.
struct Probe {
    command: &'static str,
    servers: usize,
}

impl Probe {
    async fn choose(proxy: &Endpoint, servers: usize) -> Result<Self> {
        let attempt = async |command: &'static str| -> Result<Self> {
            let mut connection = proxy.connect().await?;
            connection
                .call::<Answer>(&[command, SCRIPT, "1", &name(0)])
                .await?;
            Ok(Self { command, servers })
        };
        // A gateway treats `EVAL` as a write, and twemproxy lacks `EVAL_RO`.
        match attempt("EVAL_RO").await {
            Err(_) => attempt("EVAL").await,
            probe => probe,
        }
    }

    /// `None` if the old servers run no scripts. A brief outage must not turn the checks off for the whole
    /// import, so the script has to fail repeatedly while other commands for its key work.
    async fn choose_for_source(import: &Import) -> Result<Option<Self>> {
        let mut attempts = 0;
        loop {
            let mut proxy = import.via.connect().await?;
            for command in ["DUMP", "PTTL"] {
                proxy.call::<()>(&[command, &name(0)]).await?;
            }
            attempts += 1;
            match Self::choose(&import.via, import.servers.len()).await {
                Ok(probe) => return Ok(Some(probe)),
                Err(_) if attempts < SCRIPT_ATTEMPTS => {}
                Err(error) if !import.config.accept_unchecked => {
                    return Err(ImportError::Unchecked(error.to_string()));
                }
                Err(error) => {
                    warn!(%error, "cannot check that every old server is listed, or that the pool stays the same");
                    return Ok(None);
                }
            }
        }
    }

    async fn ask(&self, proxy: &Endpoint) -> Result<Vec<Answer>> {
        let (mut connection, mut answers) = (proxy.connect().await?, Vec::new());
        for _ in 0..=self.servers {
            for index in 0..NAMES_PER_SERVER {
                let name = name(answers.len() + index);
                connection.put(&[self.command, SCRIPT, "1", &name].map(str::as_bytes));
            }
            connection.flush().await?;
            for _ in 0..NAMES_PER_SERVER {
                answers.push(connection.read().await?);
            }
        }
        Ok(answers)
    }
}

pub(super) struct Probes {
    /// `None` if the old servers run no scripts.
    source: Option<Probe>,
    target: Probe,
    /// The highest eviction count of each of the target's servers, by `run_id`.
    evictions: RefCell<HashMap<String, u64>>,
}

impl Probes {
    pub(super) async fn choose(import: &Import) -> Result<Self> {
        let is_gateway = |info: &InfoDict| info.contains_key(&"annulus_ring");
        let info = import
            .target
            .info()
            .await?
            .filter(is_gateway)
            .ok_or(ImportError::NotGateway)?;
        let is_server = |info: InfoDict| info.contains_key(&"tracking_clients");
        if import.servers.len() > 1 && import.via.info().await?.is_some_and(is_server) {
            return Err(ImportError::NotProxy);
        }
        let servers = info.get("annulus_servers").unwrap_or(import.servers.len());
        let target = Probe::choose(&import.target, servers).await?;
        Ok(Self {
            source: Probe::choose_for_source(import).await?,
            target,
            evictions: RefCell::default(),
        })
    }

    /// Fails unless all of the source's servers are tracked, and none of the target's. Counts evictions.
    pub(super) async fn survey(&self, import: &Import, trackers: &[Tracker]) -> Result<Survey> {
        let source = match &self.source {
            Some(probe) => probe.ask(&import.via).await?,
            None => Vec::new(),
        };
        let target = self.target.ask(&import.target).await?;
        let is_tracked =
            |answer: &Answer| trackers.iter().any(|tracker| tracker.run_id == answer.0);
        let untracked = source.iter().find(|other| !is_tracked(other));
        let is_old = |answer: &Answer| {
            is_tracked(answer) || untracked.is_some_and(|other| other.0 == answer.0)
        };
        if target.iter().any(is_old) {
            return Err(ImportError::TargetIsSource);
        }
        if let Some((run_id, port, _)) = untracked.cloned() {
            for server in &import.servers {
                let info: InfoDict = server.connect().await?.call(&["INFO", "server"]).await?;
                if info
                    .get::<String>("run_id")
                    .is_some_and(|found| found == run_id)
                {
                    return Err(server.error("it has restarted"));
                }
            }
            return Err(ImportError::UnlistedServer { port, run_id });
        }
        let mut evictions = self.evictions.borrow_mut();
        for (run_id, _, count) in &target {
            let known = evictions.entry(run_id.clone()).or_insert(*count);
            import.progress.borrow_mut().evicted += count.saturating_sub(*known);
            *known = (*known).max(*count);
        }
        let [source, target] =
            [source, target].map(|side| Vec::from_iter(side.into_iter().map(|answer| answer.0)));
        Ok(Survey { source, target })
    }
}

/// The `run_id` of each sampled name's server.
pub(super) struct Survey {
    source: Vec<String>,
    target: Vec<String>,
}

impl Survey {
    /// Whether the old proxy is known to send no sampled name to this server.
    pub(super) fn skips(&self, tracker: &Tracker) -> bool {
        !self.source.is_empty() && !self.source.contains(&tracker.run_id)
    }

    pub(super) fn compare(&self, earlier: &Self) -> Result {
        let reason = if self.source != earlier.source {
            "the old proxy now sends keys to other servers"
        } else if self.target != earlier.target {
            "a server of the target has restarted, or its slots have moved"
        } else {
            return Ok(());
        };
        Err(ImportError::Unavailable(reason.into()))
    }
}
