//! Removes servers from the Raft voters and adds them back.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use annulus_control_plane::raft::{Node, Standing, testing};
use parking_lot::Mutex;

/// The desired voters and their addresses, which the current leader applies. Initially unset.
#[derive(Clone, Debug, Default)]
pub struct Voters(Arc<Mutex<BTreeMap<u64, String>>>);

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A voter change that hangs for this long is retried, possibly by a new leader.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the voters in a server's Raft status.
#[must_use]
pub fn voting(standing: &Standing) -> BTreeSet<u64> {
    let servers = standing.servers.iter().filter(|(_, server)| server.voter);
    servers.map(|(id, _)| *id).collect()
}

impl Voters {
    /// Sets the desired voters.
    pub fn set(&self, servers: BTreeMap<u64, String>) {
        *self.0.lock() = servers;
    }

    fn desired(&self) -> BTreeMap<u64, String> {
        let desired = self.0.lock();
        desired.clone()
    }

    /// Applies the desired voters whenever `node` is the leader. Never returns.
    pub async fn reconcile(&self, node: &Node) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let desired = self.desired();
            if desired.is_empty() {
                continue;
            }
            let standing = node.standing();
            let differs = !desired.keys().eq(voting(&standing).iter());
            if differs && standing.is_leader() {
                // Ignore the result, because the next poll retries if the voters still differ.
                let _ = tokio::time::timeout(CHANGE_TIMEOUT, testing::change_voters(node, desired))
                    .await;
            }
        }
    }
}
