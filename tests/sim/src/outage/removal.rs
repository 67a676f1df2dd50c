//! Forced removals before an outage. The removed nodes may return while the servers are down.

use std::{fs, time::Duration};

use annulus_ring::Slot;

use super::{DOWN_TIME, Driver};
use crate::{admin::AdminRequest, faults::Fault};

pub(super) const BEGIN_EMPTY: &str = "removal of all replicas";
pub(super) const UNSEEN: &str = "removal that no node has seen";
pub(super) const CONFIRMED: &str = "confirm-stopped";
const CONFIRM_INTERVAL: Duration = Duration::from_millis(1_500);
const CONFIRM_ROUNDS: usize = 8;

impl Driver<'_> {
    /// Kills a node for good, and then has the operator remove or rebuild it, if that is the `aim`.
    pub(super) fn lose(&mut self, node: String, aim: &str) -> Result<(), String> {
        self.prepare_failover()?;
        self.start(Fault::Killed(node.clone()));
        if aim == "failover" {
            return Ok(());
        }
        self.wait(2 * DOWN_TIME, |_| false)?;
        self.nodes.rejected.insert(node.clone());
        if aim == "remove" {
            self.removed.insert(node.clone());
            return self.order(AdminRequest::RemoveStopped(node));
        }
        self.order(AdminRequest::Rebuild(node.clone()))?;
        if self.was_accepted("rebuild") {
            let seen = &self.world.seen;
            self.world
                .shared
                .with(|state| state.end_replica_counts(seen));
            self.world.wipe_and_restart(&node, &mut self.random);
        }
        Ok(())
    }

    /// Removes a dead node while the servers reach no node, so that the peers would still vouch for it.
    pub(super) fn remove_unseen(&mut self, node: String) -> Result<(), String> {
        self.prepare_failover()?;
        self.start(Fault::Killed(node.clone()));
        self.wait(DOWN_TIME * 3 / 4, |_| false)?;
        self.cut_off(&self.world.node_hosts());
        self.wait(DOWN_TIME / 2, |_| false)?;
        self.order(AdminRequest::RemoveStopped(node.clone()))?;
        if self.was_accepted("forced removal") {
            self.run.drawn.insert(UNSEEN);
            self.removed.insert(node);
        }
        Ok(())
    }

    /// Kills all replicas of a slot, and removes them with `--begin-empty`. One client keeps the snapshot
    /// in which they are members.
    pub(super) fn remove_all_replicas(&mut self) -> Result<(), String> {
        self.prepare_failover()?;
        self.probe()?;
        let (client, probe) = self.probes[1].clone();
        let ring = probe.round(|round| round.ring.clone()).flatten();
        let ring = ring.ok_or("the client has no snapshot")?;
        let replicas = ring.sets(Slot(0)).write_set().into_iter();
        let replicas = replicas.filter_map(|handle| ring.member(handle));
        let replicas = Vec::from_iter(replicas.map(|member| member.node_id.to_string()));
        self.cut_off(&[client]);
        let seen = &self.world.seen;
        self.world
            .shared
            .with(|state| state.end_replica_counts(seen));
        self.data_lost_at = Some(self.world.seen.now());
        for node in &replicas {
            self.start(Fault::Killed(node.clone()));
        }
        self.wait(2 * DOWN_TIME, |_| false)?;
        for node in replicas {
            self.order(AdminRequest::RemoveLosing(node.clone()))?;
            self.nodes.rejected.insert(node.clone());
            self.removed.insert(node);
        }
        if self.was_accepted("removal with data loss") {
            self.run.drawn.insert(BEGIN_EMPTY);
        }
        let ms = self.random.u64(..3_000);
        self.wait(Duration::from_millis(ms), |_| false)
    }

    /// Stops the removed nodes for good, before the servers return.
    pub(super) fn stop_removed(&mut self) {
        for node in self.removed.clone() {
            self.start(Fault::Killed(node));
        }
    }

    /// Plays the operator who confirms that the removed nodes are stopped. Only a node that waits for
    /// that takes the file.
    pub(super) fn confirm_stopped(&mut self) -> Result<(), String> {
        let files = self.world.nodes.iter();
        let files = Vec::from_iter(files.map(|node| node.dir.join("agent").join(CONFIRMED)));
        for _ in 0..CONFIRM_ROUNDS {
            for file in &files {
                fs::write(file, "").map_err(|error| error.to_string())?;
            }
            self.wait(CONFIRM_INTERVAL, |_| false)?;
            if !files.iter().all(|file| file.exists()) {
                self.run.drawn.insert(CONFIRMED);
            }
        }
        Ok(())
    }

    fn prepare_failover(&mut self) -> Result<(), String> {
        self.world.shared.with(|state| state.stop_changes = true);
        self.order(AdminRequest::DownAfter(DOWN_TIME))
    }

    fn was_accepted(&self, operation: &str) -> bool {
        self.world
            .shared
            .with(|state| state.drawn.contains(operation))
    }
}
