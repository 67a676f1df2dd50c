//! The drain of a node whose service or sidecar is stopping.

use annulus_control_plane::names::ChangeKind;
use std::{convert::Infallible, sync::atomic::Ordering, time::Duration};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::{self, ChangeState, MemberState};
use annulus_ring::{NodeId, RingName};
use annulus_sidecar::Sidecar;
use annulus_util::Backoff;
use clap::Args;
use serde::Deserialize;
use tokio::time::Instant;
use tracing::warn;

use super::{
    Settings,
    outdated::{BeforeStart, OutdatedState},
};
use crate::{
    admin::survey,
    daemons::{
        config::File,
        join::{self, JoinArgs},
        rejoin::{self, LastJoin},
    },
    exit::{Failure, Kind, Result},
    input::Global,
};

/// How long a refused drain is requested again while the service runs. Another node may join or recover meanwhile.
const REFUSAL_PATIENCE: Duration = Duration::from_secs(20);
/// How long a restarted node has to learn that it is a member.
const VIEW_PATIENCE: Duration = Duration::from_secs(10);
/// How long `annulus check` shows that a service may have old state.
const KEPT_STATE_WARNING_TIME: Duration = Duration::from_secs(15 * 60);
/// The delays between two checks of a missing permission.
const PERMISSION_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
const POLL_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(500));

#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub(super) struct MembershipArgs {
    #[command(flatten)]
    #[serde(skip)]
    pub joining: JoinArgs,
    /// Drain the node on SIGTERM or Ctrl-C too; with =false, not even when its service's middleware shuts down
    /// [default: only when the middleware shuts down]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub drain_on_exit: Option<bool>,
}

impl MembershipArgs {
    pub fn merge(&self, file: &File) -> Result<Self> {
        let stored = file.parse::<Self>()?;
        Ok(Self {
            joining: self.joining.merge(file)?,
            drain_on_exit: self.drain_on_exit.or(stored.drain_on_exit),
        })
    }

    pub fn drains_on_signal(&self) -> bool {
        self.drain_on_exit == Some(true)
    }

    pub fn drains_for_service(&self) -> bool {
        self.drain_on_exit != Some(false)
    }

    /// Whether a flag asks for a join or a drain, so that a missing permission is a usage error.
    pub fn asks_for_changes(&self) -> bool {
        self.joining.join || self.drains_on_signal()
    }
}

/// What becomes of the identity of a node that has nothing more to drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Identity {
    /// The node has taken itself out. Without its identity, the same command can join again.
    Delete,
    /// This cluster does not know it, or an operator has taken the node out.
    Keep,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Drain,
    AbortJoin(u64),
    Follow(u64),
    Wait,
    Aborted,
    End(Identity),
}

pub(super) struct Membership<'a> {
    admin: AdminClient,
    /// The endpoints and credentials of `admin`, including those from the configuration file.
    global: Global,
    joining: &'a JoinArgs,
    ring: &'a RingName,
    node: &'a NodeId,
    last_join: LastJoin,
    outdated: OutdatedState,
}

impl<'a> Membership<'a> {
    pub fn new(args: &'a Settings) -> Result<Self> {
        let (flags, ring, node) = (&args.membership, &args.node.ring, &args.node.id);
        let global = flags.joining.as_operator(&args.daemon.global);
        if flags.asks_for_changes() {
            join::check_role(&global, ring, node)
                .map_err(|failure| flags.joining.name_flags(failure))?;
        }
        Ok(Self {
            admin: global.admin()?,
            global,
            joining: &flags.joining,
            ring,
            node,
            last_join: LastJoin::in_directory(&args.identity_dir()),
            outdated: OutdatedState::beside(&args.identity_dir()),
        })
    }

    /// Fails if a node's certificate is used on a ring that does not allow it, so that this shows before the first
    /// drain. A member only warns, because it has slots to serve.
    pub async fn check_self_service(&self, sidecar: &Sidecar, before: BeforeStart) -> Result {
        if !join::is_node_certificate(&self.global, self.node)? {
            return Ok(());
        }
        sidecar.ready().await;
        let failure = self.check_permission().await.err();
        let Some(failure) = failure.filter(|failure| failure.kind() == Kind::Usage) else {
            return Ok(());
        };
        // A restarted member is connected before it has the view that names it.
        let deadline = Instant::now() + VIEW_PATIENCE;
        let had_view = before.had_identity && !sidecar.status().adopted.is_zero();
        while had_view && !sidecar.has_joined() && Instant::now() < deadline {
            tokio::time::sleep(POLL_DELAY.0).await;
        }
        if sidecar.has_joined() {
            warn!(%failure, "this node cannot drain itself");
            return Ok(());
        }
        Err(failure)
    }

    /// On an exclusive ring, warns from startup until the node is permitted to drain itself. The sidecar keeps
    /// running, because its service may hold state.
    pub async fn warn_unless_permitted(&self, sidecar: &Sidecar) -> Infallible {
        while !sidecar.stop_requests().are_possible() {
            tokio::time::sleep(POLL_DELAY.1).await;
        }
        let mut delays = Backoff::new(PERMISSION_DELAY.0, PERMISSION_DELAY.1);
        let mut shown = None;
        while let Err(failure) = self.check_permission().await {
            if shown.is_none() && failure.kind() == Kind::Usage {
                let message = format!(
                    "this node cannot drain itself, so a stop of its service would lose its state: {failure}"
                );
                warn!("{message}");
                shown = Some(sidecar.show_warning(&message));
            }
            tokio::time::sleep(delays.next_delay()).await;
        }
        drop(shown);
        std::future::pending().await
    }

    /// Fails with a usage error if the node may not drain itself, and with another if that is unknown.
    async fn check_permission(&self) -> Result {
        join::check_role(&self.global, self.ring, self.node)?;
        if !join::is_node_certificate(&self.global, self.node)? {
            return Ok(());
        }
        let ring = self.admin.ring(self.ring, Read::Linearizable).await;
        ring.map(drop).map_err(|error| {
            let failure = Failure::from(error);
            match failure.kind() {
                Kind::Unavailable | Kind::Unknown => failure,
                _ => join::not_allowed(format_args!("node/{}", self.node), self.ring),
            }
        })
    }

    /// Warns if the node returns after a removal, and no `lost` hook will delete what its service has kept. The sidecar
    /// cannot tell that state from data that was loaded on purpose.
    pub async fn warn_of_kept_state(
        &self,
        sidecar: &Sidecar,
        has_hooks: bool,
        before: BeforeStart,
    ) -> Infallible {
        let is_deleted = has_hooks && before.was_outdated;
        let is_new = !before.had_identity || sidecar.status().incarnation.is_zero();
        // Only the process that registers the node warns, so it must not wait for a healthy service.
        while sidecar.status().incarnation.is_zero() {
            tokio::time::sleep(POLL_DELAY.0).await;
        }
        if !is_deleted && is_new && sidecar.status().incarnation.0 > 1 {
            let is_clean = |ring: &v1::RingStatus| {
                let last = rejoin::last_done(ring, self.node.as_str());
                ring.exclusive
                    || (has_hooks
                        && last.is_some_and(|change| {
                            ChangeKind::of(&change.kind) == ChangeKind::Drain
                        }))
            };
            let ring = self.admin.ring(self.ring, Read::Linearizable).await;
            // An operator has just rebuilt such a node, and `annulus check` must show when that has succeeded.
            let is_rebuilt = |ring: &v1::RingStatus| {
                let mut nodes = ring
                    .nodes
                    .iter()
                    .filter(|known| known.node_id == self.node.as_str());
                nodes.any(|known| known.member && known.state() == v1::MemberState::Active)
            };
            if !ring.as_ref().is_ok_and(is_clean) {
                let message = "this node may have been a member before; if its service has kept state from that time, \
                               clear it, or the service can return old values";
                warn!("{message}");
                let is_shown = !ring.as_ref().is_ok_and(is_rebuilt);
                let _shown = is_shown.then(|| sidecar.show_warning(message));
                tokio::time::sleep(KEPT_STATE_WARNING_TIME).await;
            }
        }
        std::future::pending().await
    }

    /// Drains `sidecar`, but never another process with the same name. An outage of the control plane is waited
    /// out, for at most `patience` if that is given.
    pub async fn drain(&self, sidecar: &Sidecar, patience: Option<Duration>) -> Result<Identity> {
        let (began, mut followed) = (Instant::now(), None);
        let mut polls = Backoff::new(POLL_DELAY.0, POLL_DELAY.1);
        // `annulus check` shows a refusal for as long as this holds it.
        let (mut warned_of, mut _refusal) = (None, None);
        loop {
            // The join is no part of the drain, so it must not make the drain's outcome unknown.
            self.global.mutations.store(0, Ordering::Relaxed);
            match self.advance(sidecar, &mut followed).await {
                Ok(Step::End(identity)) => return Ok(identity),
                Ok(Step::Aborted) => {
                    return Err(Failure::failed(
                        "an operator aborted the drain",
                        "start the agent again, because the node is still a member",
                    ));
                }
                Ok(_) => (warned_of, _refusal) = (warned_of.filter(|is_outage| *is_outage), None),
                Err(failure) => {
                    let is_outage = matches!(failure.kind(), Kind::Unavailable | Kind::Unknown);
                    let goes_on = match is_outage {
                        true => patience.is_none_or(|limit| began.elapsed() < limit),
                        false => sidecar.is_healthy() && began.elapsed() < REFUSAL_PATIENCE,
                    };
                    if !goes_on {
                        // Diagnose here, because the top level knows only the endpoints of the command line.
                        let failure = survey::diagnose(&self.global, failure).await;
                        return Err(self
                            .joining
                            .name_flags(failure)
                            .for_ring(self.ring.as_str()));
                    }
                    if warned_of.replace(is_outage) != Some(is_outage) {
                        let failure = failure.for_ring(self.ring.as_str());
                        warn!(%failure, "cannot drain yet, retrying");
                        let message =
                            format!("it is stopping, but its drain is refused: {failure}");
                        _refusal = (!is_outage).then(|| sidecar.show_warning(&message));
                    }
                }
            }
            tokio::time::sleep(polls.next_delay()).await;
        }
    }

    async fn advance(&self, sidecar: &Sidecar, followed: &mut Option<u64>) -> Result<Step> {
        let status = sidecar.status();
        if status.incarnation.is_zero() && followed.is_none() {
            return Ok(Step::End(Identity::Keep));
        }
        let ring = self.admin.ring(self.ring, Read::Linearizable).await?;
        let aborted = self.last_join.was_aborted(&ring);
        let own = (self.node.as_str(), status.incarnation.0);
        let step = next_step(&ring, own, *followed, aborted);
        // A second process started from a copy of the data directory has the same incarnation. Act only if
        // the leader accepts this one.
        if matches!(step, Step::Drain | Step::AbortJoin(_) | Step::Follow(_)) && followed.is_none()
        {
            if let Some(reason) = status.refused {
                let node = self.node;
                return Err(Failure::refused(
                    format!(
                        "did not drain {node}, because the control plane refused this process: {reason}"
                    ),
                    "check the node with `annulus status RING`",
                ));
            }
            if status.linked_to.is_none() {
                return Ok(Step::Wait);
            }
        }
        match step {
            Step::Drain => {
                let request = v1::DrainNodeRequest {
                    ring: self.ring.to_string(),
                    node: self.node.to_string(),
                    on_exit: true,
                    ..Default::default()
                };
                *followed = Some(self.admin.drain_node(request).await?.change_id);
            }
            Step::AbortJoin(change_id) => {
                self.last_join.forget();
                let request = v1::AbortChangeRequest {
                    ring: self.ring.to_string(),
                    change_id,
                    ..Default::default()
                };
                self.admin.abort_change(request).await?;
                *followed = Some(change_id);
            }
            Step::Follow(change) => *followed = Some(change),
            // A node that left the ring in its absence may have no view, so it cannot call `lost` before it exits.
            Step::End(Identity::Delete) if followed.is_none() && !ring.exclusive => {
                if ring.nodes.iter().all(|known| known.node_id != own.0) {
                    self.outdated.record()?;
                }
            }
            Step::Wait | Step::Aborted | Step::End(_) => {}
        }
        Ok(step)
    }
}

/// `followed` is the change that this drain waits for, and `aborted` is whether an operator aborted the node's join.
fn next_step(
    ring: &v1::RingStatus,
    (node, incarnation): (&str, u64),
    followed: Option<u64>,
    aborted: bool,
) -> Step {
    let followed = ring
        .changes
        .iter()
        .find(|change| Some(change.id) == followed);
    let aborts_join =
        followed.is_some_and(|change| ChangeKind::of(&change.kind) == ChangeKind::Join);
    let Some(listed) = ring.nodes.iter().find(|known| known.node_id == node) else {
        return Step::End(
            match rejoin::last_done(ring, node).is_some_and(rejoin::is_automatic) {
                _ if aborts_join => Identity::Delete,
                true => Identity::Delete,
                false => Identity::Keep,
            },
        );
    };
    if listed.incarnation != incarnation && !aborts_join {
        return Step::End(Identity::Keep);
    }
    let open = |kind: ChangeKind| {
        let mut own = (ring.changes.iter())
            .filter(|change| change.kind == kind.as_str() && change.node == node);
        own.find(|change| matches!(change.state(), ChangeState::Queued | ChangeState::Running))
    };
    let has_slots = listed.owned_ranges > 0 || listed.state() == MemberState::Active;
    match (open(ChangeKind::Drain), open(ChangeKind::Join)) {
        (Some(drain), _) => Step::Follow(drain.id),
        (None, Some(_)) if aborts_join => Step::Wait,
        (None, Some(join)) if !has_slots => Step::AbortJoin(join.id),
        _ if !listed.member && aborted => Step::End(Identity::Keep),
        _ if !listed.member => Step::End(Identity::Delete),
        // It stays a member until its agent has released the retained replicas.
        _ if listed.state() == MemberState::Draining => Step::Wait,
        _ if followed.is_some_and(|change| {
            ChangeKind::of(&change.kind) == ChangeKind::Drain
                && change.state() == ChangeState::Aborted
        }) =>
        {
            Step::Aborted
        }
        _ => Step::Drain,
    }
}

#[cfg(test)]
mod tests {
    use ChangeState::{Aborted, Done, Queued, Refused, Running};
    use MemberState::{Active, Copying, Draining};

    use super::*;

    /// `state` is `None` for a node that the ring does not list, and unspecified for one that is only registered.
    fn step(state: Option<MemberState>, change: (&str, &str, ChangeState), follows: bool) -> Step {
        let node = |state: MemberState| v1::NodeStatus {
            node_id: "n1".to_owned(),
            incarnation: 2,
            member: state != MemberState::Unspecified,
            state: state.into(),
            ..Default::default()
        };
        let change = v1::ChangeStatus {
            id: 7,
            kind: change.0.to_owned(),
            node: "n1".to_owned(),
            requested_by: change.1.to_owned(),
            state: change.2.into(),
            ..Default::default()
        };
        let ring = v1::RingStatus {
            nodes: Vec::from_iter(state.map(node)),
            changes: vec![change],
            ..Default::default()
        };
        next_step(&ring, ("n1", 2), follows.then_some(7), false)
    }

    #[test]
    fn a_stopping_node_gets_out_from_every_state() {
        let registered = Some(MemberState::Unspecified);
        let (delete, keep) = (Identity::Delete, Identity::Keep);
        for (state, change, follows, expected) in [
            (
                registered,
                ("join", "operator", Queued),
                false,
                Step::AbortJoin(7),
            ),
            (
                Some(Copying),
                ("join", "operator", Running),
                false,
                Step::AbortJoin(7),
            ),
            (
                Some(Copying),
                ("join", "operator", Running),
                true,
                Step::Wait,
            ),
            (
                registered,
                ("join", "operator", Aborted),
                true,
                Step::End(delete),
            ),
            (None, ("join", "operator", Aborted), true, Step::End(delete)),
            (
                Some(Active),
                ("join", "operator", Running),
                false,
                Step::Drain,
            ),
            (Some(Active), ("drain", "node", Refused), true, Step::Drain),
            (Some(Active), ("drain", "node", Aborted), false, Step::Drain),
            (
                Some(Active),
                ("drain", "node", Aborted),
                true,
                Step::Aborted,
            ),
            (
                Some(Draining),
                ("drain", "operator", Running),
                false,
                Step::Follow(7),
            ),
            (Some(Draining), ("drain", "node", Done), true, Step::Wait),
            (None, ("drain", "node", Done), true, Step::End(delete)),
            (None, ("remove", "leader", Done), false, Step::End(delete)),
            (None, ("drain", "operator", Done), true, Step::End(keep)),
            (None, ("remove", "operator", Done), false, Step::End(keep)),
        ] {
            assert_eq!(
                step(state, change, follows),
                expected,
                "{state:?}, {change:?}"
            );
        }
    }
}
