//! `--join` and `--drain-on-exit`.

use std::{sync::atomic::Ordering, time::Duration};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::{self, ChangeState, MemberState};
use annulus_ring::{NodeId, RingName};
use annulus_sidecar::Sidecar;
use annulus_util::Backoff;
use clap::Args;
use serde::Deserialize;
use tracing::warn;

use super::Settings;
use crate::{
    admin::survey,
    daemons::{
        config::File,
        join::{self, JoinArgs},
    },
    exit::{Failure, Kind, Result},
    input::Global,
};

#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub(super) struct MembershipArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub joining: JoinArgs,
    /// On SIGTERM or Ctrl-C, drain the node and delete its identity before exiting
    #[arg(long)]
    pub drain_on_exit: bool,
}

impl MembershipArgs {
    pub fn merge(&self, file: &File) -> Result<Self> {
        let stored = file.parse::<Self>()?;
        Ok(Self {
            joining: self.joining.merge(file)?,
            drain_on_exit: self.drain_on_exit || stored.drain_on_exit,
        })
    }
}

pub(super) struct Membership<'a> {
    admin: AdminClient,
    /// The endpoints and credentials of `admin`, including those from the configuration file.
    global: Global,
    joining: &'a JoinArgs,
    ring: &'a RingName,
    node: &'a NodeId,
}

impl<'a> Membership<'a> {
    pub fn new(args: &'a Settings) -> Result<Self> {
        let (flags, ring, node) = (&args.membership, &args.node.ring, &args.node.id);
        let global = flags.joining.as_operator(&args.daemon.global);
        if flags.joining.join || flags.drain_on_exit {
            join::check_role(&global, ring).map_err(|failure| flags.joining.name_flags(failure))?;
            flags.joining.watch_certificate(&args.daemon.global);
        }
        Ok(Self {
            admin: global.admin()?,
            global,
            joining: &flags.joining,
            ring,
            node,
        })
    }

    /// Joins the ring, and retries while the control plane is unavailable.
    pub async fn join(&self) -> Result {
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        loop {
            match self.request_join().await {
                Err(failure) if matches!(failure.kind(), Kind::Unavailable | Kind::Unknown) => {
                    warn!(%failure, "cannot join yet, retrying");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
                result => return result,
            }
        }
    }

    async fn request_join(&self) -> Result {
        let status = self.admin.ring(self.ring, Read::Linearizable).await?;
        join::check_cache(&status, "a sidecar")?;
        join::request(&self.admin, self.ring, self.node).await?;
        Ok(())
    }

    /// Drains `sidecar`, but never another process with the same name. Returns false if this
    /// cluster does not know or accept it, in which case its identity must be kept.
    pub async fn drain(&self, sidecar: &Sidecar) -> Result<bool> {
        // The join is no part of the drain, so it must not make the drain's outcome unknown.
        self.global.mutations.store(0, Ordering::Relaxed);
        match self.try_drain(sidecar).await {
            // Diagnose here, because the top level knows only the endpoints of the command line.
            Err(failure) => {
                let failure = survey::diagnose(&self.global, failure).await;
                Err(self.joining.name_flags(failure))
            }
            drained => drained,
        }
    }

    async fn try_drain(&self, sidecar: &Sidecar) -> Result<bool> {
        let incarnation = sidecar.status().incarnation;
        let status = self.admin.ring(self.ring, Read::Linearizable).await?;
        let is_own = |node: &&v1::NodeStatus| {
            node.node_id == self.node.as_str() && node.incarnation == incarnation.0
        };
        let is_other_member = |node: &v1::NodeStatus| {
            node.member && node.node_id == self.node.as_str() && !is_own(&node)
        };
        if status.nodes.iter().any(is_other_member) {
            warn!("not draining: the member with this name has another identity");
            return Ok(false);
        }
        let Some(node) = status.nodes.iter().find(is_own) else {
            return Ok(status.changes.iter().any(|change| {
                change.kind == "drain"
                    && change.node == self.node.as_str()
                    && change.state() == ChangeState::Done
            }));
        };
        let open = |kind| {
            status.changes.iter().find(|change| {
                let is_open = matches!(change.state(), ChangeState::Queued | ChangeState::Running);
                is_open && change.kind == kind && change.node == node.node_id
            })
        };
        // A second process started from a copy of the data directory has the same incarnation. Drain
        // only if the leader accepts this one.
        if (node.member || open("join").is_some())
            && let Some(reason) = refusal(sidecar).await
        {
            return Err(Failure::refused(
                format!(
                    "did not drain {}, because the control plane refused this process: {reason}",
                    self.node
                ),
                "check the node with `annulus status RING`",
            ));
        }
        let change_id = match (open("drain"), open("join")) {
            (Some(drain), _) => drain.id,
            (None, None) if !node.member || node.state() == MemberState::Draining => {
                return self.removed().await;
            }
            (None, Some(join)) if !node.member => {
                let request = v1::AbortChangeRequest {
                    ring: self.ring.to_string(),
                    change_id: join.id,
                    ..Default::default()
                };
                self.admin.abort_change(request).await?;
                self.admin.wait_change(self.ring, join.id).await?;
                return self.removed().await;
            }
            (None, _) => {
                let request = v1::DrainNodeRequest {
                    ring: self.ring.to_string(),
                    node: self.node.to_string(),
                    ..Default::default()
                };
                self.admin.drain_node(request).await?.change_id
            }
        };
        let change = self.admin.wait_change(self.ring, change_id).await?;
        if change.state() != ChangeState::Done {
            return Err(Failure::failed(
                format!("the drain was aborted or refused: {}", change.reason),
                "start the agent again, because the node is still a member",
            ));
        }
        self.removed().await
    }

    /// Waits until the node is no longer a member. After a drain, that is once its agent has released the
    /// retained replicas.
    async fn removed(&self) -> Result<bool> {
        let is_member = |node: &v1::NodeStatus| node.member && node.node_id == self.node.as_str();
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
        loop {
            let status = self.admin.ring(self.ring, Read::Linearizable).await?;
            if !status.nodes.iter().any(is_member) {
                return Ok(true);
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

/// Waits until the leader has accepted or refused this process, and returns the reason for a refusal.
async fn refusal(sidecar: &Sidecar) -> Option<String> {
    loop {
        let status = sidecar.status();
        if status.linked_to.is_some() || status.refused.is_some() {
            return status.refused;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
