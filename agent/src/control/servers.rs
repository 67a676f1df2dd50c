//! Which servers to dial: the configured ones, and those that the leader last listed.

use std::{
    collections::VecDeque,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use annulus_proto::v1;
use annulus_ring::{ClusterId, Endpoint};
use annulus_util::write_atomically;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tracing::{info, warn};

use crate::types::simulated;

/// Kept in the agent's directory, so that a node can restart after every configured server is gone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Learned {
    cluster_id: Option<ClusterId>,
    /// The highest `Origin.history` seen, which identifies the cluster's latest restore from backup.
    history: u64,
    endpoints: Vec<Endpoint>,
    /// Covers the other fields, because a `history` that the servers do not know freezes the ring. Versions before
    /// 0.3.0 write none, and the leader's next list replaces such a file.
    checksum: Option<[u8; 32]>,
}

impl Learned {
    fn read(path: &Path) -> io::Result<Self> {
        let learned: Self = serde_json::from_slice(&fs::read(path)?)?;
        if learned
            .checksum
            .is_some_and(|stored| stored != learned.hash())
        {
            return Err(io::Error::other("the file does not match its checksum"));
        }
        Ok(learned)
    }

    fn hash(&self) -> [u8; 32] {
        let cluster = self.cluster_id.map_or(0, |id| id.0);
        let endpoints = Vec::from_iter(self.endpoints.iter().map(ToString::to_string)).join(",");
        Sha256::digest(format!("{cluster} {} {endpoints}", self.history)).into()
    }
}

pub(super) struct Servers {
    path: PathBuf,
    configured: Vec<Endpoint>,
    learned: Learned,
    queue: VecDeque<Endpoint>,
}

impl Servers {
    pub(super) fn open(dir: &Path, configured: &[Endpoint], cluster_id: Option<ClusterId>) -> Self {
        let path = dir.join("servers");
        let read = Learned::read(&path);
        if let Err(error) = &read
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(%error, path = %path.display(), "cannot read the saved server list, using the configured endpoints");
        }
        let learned = read
            .ok()
            .filter(|learned| learned.cluster_id == cluster_id)
            .unwrap_or_default();
        Self {
            path,
            configured: configured.to_vec(),
            learned,
            queue: VecDeque::new(),
        }
    }

    /// Identifies the latest restore from backup of `cluster_id` that this node has seen, or 0 if none.
    pub(super) fn history(&self, cluster_id: Option<ClusterId>) -> u64 {
        if self.learned.cluster_id == cluster_id {
            self.learned.history
        } else {
            0
        }
    }

    /// Whether the leader's list leaves `endpoint` out.
    pub(super) fn is_unlisted(&self, endpoint: &Endpoint) -> bool {
        !self.learned.endpoints.is_empty() && !self.learned.endpoints.contains(endpoint)
    }

    /// The next server to try. Each round starts with the listed ones.
    pub(super) fn next(&mut self) -> Endpoint {
        if self.queue.is_empty() {
            let listed = &self.learned.endpoints;
            let others = self
                .configured
                .iter()
                .filter(|endpoint| !listed.contains(endpoint));
            for mut group in [listed.clone(), others.cloned().collect()] {
                fastrand::shuffle(&mut group);
                self.queue.extend(group);
            }
        }
        self.queue
            .pop_front()
            .expect("a valid configuration has an endpoint")
    }

    /// Restarts the dial order after a control stream to `last` has ended.
    pub(super) fn rewind(&mut self, last: &Endpoint) {
        let mut first = self.learned.endpoints.clone();
        if self.is_unlisted(last) {
            // Retry `last` first: it may be an alias, and the only way to reach the servers.
            first = vec![last.clone()];
        } else {
            // Try the listed servers for an extra round. That leaves time for an election before dialing
            // configured servers that may be gone, each of which costs a timeout.
            first.retain(|endpoint| endpoint != last);
            fastrand::shuffle(&mut first);
        }
        self.queue = first.into();
    }

    /// Records the list in a verified `origin`, if it has one.
    pub(super) async fn learn(&mut self, cluster_id: ClusterId, origin: &v1::Origin) {
        let mut learned = Learned {
            cluster_id: Some(cluster_id),
            history: origin.history.max(self.history(Some(cluster_id))),
            endpoints: origin
                .servers
                .iter()
                .filter_map(|text| Endpoint::new(text).ok())
                .collect(),
            checksum: None,
        };
        learned.checksum = Some(learned.hash());
        if learned.endpoints.is_empty() || learned == self.learned {
            return;
        }
        info!(
            servers = origin.servers.join(","),
            "learned the current servers"
        );
        self.learned = learned.clone();
        let path = self.path.clone();
        let saved = simulated::blocking(move || {
            write_atomically(&path, &path.with_extension("tmp"), |file| {
                file.write_all(&serde_json::to_vec(&learned)?)
            })
        });
        if let Err(error) = saved.await.unwrap_or_else(|error| Err(error.into())) {
            warn!(%error, path = %self.path.display(), "cannot save the server list");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_older_file_gains_a_checksum_and_no_flipped_bit_then_invents_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let (path, cluster) = (dir.path().join("servers"), Some(ClusterId(1)));
        let open = || Servers::open(dir.path(), &[], cluster);
        fs::write(&path, r#"{"cluster_id":1,"history":4,"endpoints":["a:1"]}"#).unwrap();
        let origin = v1::Origin {
            servers: vec!["a:1".to_owned()],
            ..v1::Origin::default()
        };
        open().learn(ClusterId(1), &origin).await;
        assert_eq!(open().history(cluster), 4);
        let whole = fs::read(&path).unwrap();
        for bit in 0..whole.len() * 8 {
            let mut damaged = whole.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, damaged).unwrap();
            assert!(matches!(open().history(cluster), 0 | 4), "bit {bit}");
        }
    }

    #[tokio::test]
    async fn learned_servers_survive_a_restart_in_the_same_cluster_only() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new] = ["old:1", "new:1"].map(|text| Endpoint::new(text).unwrap());
        let open = |id| Servers::open(dir.path(), std::slice::from_ref(&old), Some(ClusterId(id)));
        let origin = v1::Origin {
            history: 7,
            servers: vec![new.to_string()],
            ..v1::Origin::default()
        };
        open(1).learn(ClusterId(1), &origin).await;
        let mut servers = open(1);
        assert_eq!([servers.next(), servers.next()], [new, old.clone()]);
        assert_eq!(servers.history(Some(ClusterId(1))), 7);
        assert_eq!(open(2).next(), old);
    }
}
