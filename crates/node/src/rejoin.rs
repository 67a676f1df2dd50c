//! `--join` of a cache node: keeps the node in the ring, unless an operator has taken it out.

use annulus_membership::names::ChangeKind;
use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use annulus_client::admin::Read;
use annulus_kv::AgentStatus;
use annulus_proto::v1::{self, ChangeState};
use annulus_util::Backoff;
use tracing::{info, warn};

use super::join::{self, Joiner, MAX_POLL_DELAY, STATUS_INTERVAL};
use annulus_cli_base::{
    exit::{Failure, Kind, Result},
    output::hints::{self, unreadable_advice},
};

/// The longest delay between two reads of the ring while the node is on its way in.
const MAX_BUSY_DELAY: Duration = Duration::from_secs(2);
const ABORTED: &str = "aborted";

/// The ID of the node's last join, in a file beside its identity. An abort thus stands after a restart too.
pub struct LastJoin(PathBuf);

impl LastJoin {
    pub fn in_directory(identity: &Path) -> Self {
        Self(identity.join("last-join"))
    }

    pub fn was_aborted(&self, ring: &v1::RingStatus) -> bool {
        let is_aborted = |change: &v1::ChangeStatus| change.state() == ChangeState::Aborted;
        self.read() == ABORTED || self.find(ring).is_some_and(is_aborted)
    }

    fn read(&self) -> String {
        std::fs::read_to_string(&self.0).unwrap_or_default()
    }

    fn find<'a>(&self, ring: &'a v1::RingStatus) -> Option<&'a v1::ChangeStatus> {
        let id: u64 = self.read().parse().ok()?;
        ring.changes.iter().find(|change| change.id == id)
    }

    fn set(&self, text: &str) {
        let is_known = std::fs::read_to_string(&self.0).is_ok_and(|known| known == text);
        if !is_known && let Err(error) = std::fs::write(&self.0, text) {
            warn!(%error, path = %self.0.display(), "cannot record the join, so an abort may not stand");
        }
    }

    /// Call this before the node aborts its own join.
    pub fn forget(&self) {
        drop(std::fs::remove_file(&self.0));
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Request,
    /// Wait for this change, which makes the node a member.
    Follow(u64),
    Wait,
    /// An operator has decided so, as this says.
    StayOut(&'static str),
    /// The ring never readmits this identity, and no operator ended it.
    StartOver,
}

/// The last completed change that took `node` in or out.
pub fn last_done<'a>(ring: &'a v1::RingStatus, node: &str) -> Option<&'a v1::ChangeStatus> {
    ring.changes.iter().rfind(|change| {
        let is_named = change.node == node || change.replacement.as_deref() == Some(node);
        let kinds = ["join", "drain", "remove", "replace"];
        is_named && kinds.contains(&change.kind.as_str()) && change.state() == ChangeState::Done
    })
}

/// Whether the node's own exit or an automatic removal asked for `change`.
pub fn is_automatic(change: &v1::ChangeStatus) -> bool {
    matches!(change.requested_by.as_str(), "node" | "leader")
}

/// Whether an automatic removal took `node` out with the only replica of its slots. An exclusive ring records that itself.
fn has_lost_entries(ring: &v1::RingStatus, node: &str) -> bool {
    let is_removal = |change: &v1::ChangeStatus| {
        ChangeKind::of(&change.kind) == ChangeKind::Remove && is_automatic(change)
    };
    ring.rf == 1 && !ring.exclusive && last_done(ring, node).is_some_and(is_removal)
}

fn next_step(ring: &v1::RingStatus, node: &str, status: &AgentStatus, aborted: bool) -> Step {
    let Some(listed) = ring.nodes.iter().find(|known| known.node_id == node) else {
        return match last_done(ring, node) {
            // After an aborted join, the agent registers again by itself.
            _ if status.refused.is_none() => Step::Wait,
            Some(change) if is_automatic(change) => Step::StartOver,
            _ => Step::StayOut("an operator has taken this node out of the ring"),
        };
    };
    let is_accepted = listed.incarnation == status.incarnation.0 && status.linked_to.is_some();
    match join::open_join(ring, node) {
        _ if !is_accepted => Step::Wait,
        Some(change) => Step::Follow(change),
        None if listed.member => Step::Wait,
        None if aborted => Step::StayOut("this node's join was aborted"),
        None => Step::Request,
    }
}

/// Says once how a removed node that does not join by itself can return.
async fn explain_removal(status: impl Fn() -> AgentStatus) {
    // The refusal begins with the name of its reason.
    while !status()
        .refused
        .is_some_and(|reason| reason.starts_with("RemovedIncarnation:"))
    {
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
    info!("this process can be stopped; to join again, start it with an empty --data-dir");
}

impl Joiner {
    /// Joins whenever the node is out and `is_ready`. Returns when it must start over with a new identity in
    /// place of the one in the directory `identity`. Without `--join`, it never returns.
    pub async fn reconcile(
        &mut self,
        identity: &Path,
        status: impl Fn() -> AgentStatus,
        is_ready: impl Fn() -> bool,
        report_loss: impl Fn(&str),
    ) {
        if !self.is_enabled() {
            explain_removal(status).await;
            return std::future::pending().await;
        }
        let last = LastJoin::in_directory(identity);
        let mut polls = Backoff::new(STATUS_INTERVAL, MAX_BUSY_DELAY);
        let mut refusals = Backoff::new(MAX_BUSY_DELAY, MAX_POLL_DELAY);
        let (mut delay, mut has_said) = (Duration::ZERO, false);
        loop {
            tokio::time::sleep(std::mem::replace(&mut delay, STATUS_INTERVAL)).await;
            let status = status();
            // A member makes no admin call, and the agent logs why it is not connected.
            let is_out = status.refused.is_some() || (status.linked_to.is_some() && !status.member);
            if !is_out || status.incarnation.is_zero() || !is_ready() {
                polls.reset();
                continue;
            }
            delay = match self.step(&status, &last, &report_loss).await {
                Ok(Step::StartOver) => {
                    return info!(
                        "this node was drained or removed, joining again as a new incarnation"
                    );
                }
                Ok(Step::StayOut(reason)) => {
                    if !std::mem::replace(&mut has_said, true) {
                        warn!(
                            reason,
                            "not joining; to join again, stop this process and delete its --data-dir"
                        );
                    }
                    MAX_POLL_DELAY
                }
                Ok(_) => polls.next_delay(),
                Err(failure) => match self.log(failure) {
                    Kind::Unavailable | Kind::Unknown => polls.next_delay(),
                    _ => refusals.next_delay(),
                },
            };
        }
    }

    async fn step(
        &mut self,
        status: &AgentStatus,
        last: &LastJoin,
        report_loss: impl Fn(&str),
    ) -> Result<Step> {
        let admin = self.admin()?;
        let ring = admin.ring(&self.ring, Read::Linearizable).await?;
        let aborted = last.was_aborted(&ring);
        let step = next_step(&ring, self.node.as_str(), status, aborted);
        match step {
            Step::Request => {
                join::check_cache(&ring, "this node")?;
                // The join ends the ring's notice of the removal.
                if has_lost_entries(&ring, self.node.as_str()) {
                    report_loss(
                        "its slots lost their entries, because it was removed automatically",
                    );
                }
                if let Some(change) = join::request(&admin, &self.ring, &self.node).await? {
                    last.set(&change.to_string());
                }
            }
            Step::Follow(change) => last.set(&change.to_string()),
            Step::StayOut(_) if aborted => {
                if let Some(join) = last.find(&ring)
                    && let Some(command) = &join.accept_command
                {
                    let next = hints::fill(&unreadable_advice(command), &ring.ring);
                    warn!(reason = %join.reason, %next, "the leader aborted the join");
                }
                // The ring forgets old changes.
                last.set(ABORTED);
            }
            Step::StayOut(_) | Step::Wait | Step::StartOver => {}
        }
        Ok(step)
    }
}

/// Deletes a file or directory that belongs to an identity which has left the ring.
pub fn delete(path: &Path) -> Result {
    let deleted = match path.is_dir() {
        true => std::fs::remove_dir_all(path),
        false => std::fs::remove_file(path),
    };
    match deleted {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(Failure::failed(
            format!(
                "the node has left the ring, but {} remains: {error}",
                path.display()
            ),
            "delete it before you start this node again",
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use annulus_ring::{Endpoint, Incarnation};

    use super::*;

    fn status(is_refused: bool) -> AgentStatus {
        AgentStatus {
            incarnation: Incarnation(2),
            linked_to: Endpoint::new("leader:1").ok().filter(|_| !is_refused),
            refused: is_refused.then(String::new),
            ..AgentStatus::default()
        }
    }

    fn ring(incarnation: Option<u64>, changes: &[(&str, &str, ChangeState)]) -> v1::RingStatus {
        let change =
            |(id, (kind, by, state)): (u64, &(&str, &str, ChangeState))| v1::ChangeStatus {
                id,
                kind: (*kind).to_owned(),
                node: "n1".to_owned(),
                state: (*state).into(),
                requested_by: (*by).to_owned(),
                ..Default::default()
            };
        let node = |incarnation| v1::NodeStatus {
            node_id: "n1".to_owned(),
            incarnation,
            ..Default::default()
        };
        v1::RingStatus {
            nodes: Vec::from_iter(incarnation.map(node)),
            changes: (1..).zip(changes).map(change).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn a_node_starts_over_only_after_its_own_exit_or_an_automatic_removal() {
        let done = ChangeState::Done;
        for (changes, starts_over) in [
            (&[("drain", "node", done)][..], true),
            (&[("remove", "leader", done)], true),
            (
                &[("remove", "leader", done), ("weight", "operator", done)],
                true,
            ),
            (&[("drain", "operator", done)], false),
            (
                &[("drain", "node", done), ("remove", "operator", done)],
                false,
            ),
            (
                &[("drain", "node", done), ("replace", "operator", done)],
                false,
            ),
            // A zone's drain names no node.
            (
                &[("drain", "node", done), ("join", "operator", done)],
                false,
            ),
            (&[("drain", "", done)], false),
            (&[], false),
        ] {
            let step = next_step(&ring(None, changes), "n1", &status(true), false);
            assert_eq!(step == Step::StartOver, starts_over, "{changes:?}");
        }
    }

    #[test]
    fn only_the_automatic_removal_of_a_single_replica_counts_as_a_loss() {
        for (kind, by, rf, exclusive, is_loss) in [
            ("remove", "leader", 1, false, true),
            ("remove", "leader", 2, false, false),
            ("remove", "leader", 1, true, false),
            ("remove", "operator", 1, false, false),
            ("drain", "node", 1, false, false),
        ] {
            let mut ring = ring(Some(2), &[(kind, by, ChangeState::Done)]);
            (ring.rf, ring.exclusive) = (rf, exclusive);
            assert_eq!(has_lost_entries(&ring, "n1"), is_loss, "{ring:?}");
        }
    }

    #[test]
    fn a_process_does_not_act_for_another_with_its_name() {
        let exited = [("drain", "node", ChangeState::Done)];
        for (incarnation, is_refused) in [(3, true), (3, false), (2, true)] {
            let ring = ring(Some(incarnation), &exited);
            assert_eq!(
                next_step(&ring, "n1", &status(is_refused), false),
                Step::Wait
            );
        }
    }

    #[test]
    fn an_abort_stands_even_after_the_ring_has_forgotten_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let last = LastJoin::in_directory(dir.path());
        let aborted = ring(Some(2), &[("join", "operator", ChangeState::Aborted)]);
        let step = |ring| next_step(ring, "n1", &status(false), last.was_aborted(ring));
        assert_eq!(step(&aborted), Step::Request);
        last.set("1");
        assert!(matches!(step(&aborted), Step::StayOut(_)));
        let forgotten = ring(Some(2), &[]);
        last.set(ABORTED);
        assert!(matches!(step(&forgotten), Step::StayOut(_)));
    }
}
