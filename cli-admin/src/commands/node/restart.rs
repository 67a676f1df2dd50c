//! `annulus node ok-to-restart`: find the nodes that can be stopped together.

use annulus_membership::Mode;
use std::io::{self, Write};

use annulus_client::AdminClient;
use annulus_proto::v1::{OkToRestartResponse, ok_to_restart_response};
use annulus_ring::{NodeId, RingName};
use serde::Serialize;

use crate::{
    admin::ring_view,
    exit::{Failure, Result},
    input::Global,
    output::{
        comparisons::PendingComparison,
        render::{self, Render},
        views::RingView,
    },
};

#[derive(Serialize)]
struct Answer {
    ring: String,
    /// Whether all the requested nodes can be stopped at the same time.
    together: bool,
    /// Groups of nodes that can be stopped one group at a time.
    batches: Vec<Vec<String>>,
    blocked: Vec<Blocked>,
    /// Nodes in maintenance that still own slots.
    handing_over: Vec<HandingOver>,
    /// Members of an external ring that a mover is working on.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    moving: Vec<HandingOver>,
    /// Running members that do not count toward quorums yet.
    catching_up: Vec<String>,
    /// Running members that do not count toward quorums because their disks are full.
    disk_full: Vec<String>,
    /// Cache nodes that may have keys which another replica lacks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys_at_risk: Vec<KeysAtRisk>,
    /// Nodes that cannot be stopped before the members in `comparisons` have compared their replicas.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    awaiting_comparison: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    comparisons: Vec<PendingComparison>,
}

#[derive(Serialize)]
struct KeysAtRisk {
    node: String,
    slots: u32,
    /// Whether a copy of the keys is due or has left them out, which blocks the node.
    uncopied: bool,
    /// Whether that replica has evicted keys, or keeps dropping writes.
    evicted: bool,
}

#[derive(Serialize)]
struct HandingOver {
    node: String,
    slots: u32,
}

#[derive(Serialize)]
struct Blocked {
    node: String,
    slot: u32,
    /// How many of the slot's replicas would remain up.
    up: u32,
    /// How many replicas the slot's quorum needs.
    need: u32,
}

impl Answer {
    fn new(ring: &RingName, answer: OkToRestartResponse) -> Self {
        let batches = answer.batches.into_iter().map(|batch| batch.nodes);
        let blocked = answer.blocked.into_iter().map(|blocked| Blocked {
            node: blocked.node,
            slot: blocked.slot,
            up: blocked.up,
            need: blocked.need,
        });
        let with_slots = |handing_over: ok_to_restart_response::HandingOver| HandingOver {
            node: handing_over.node,
            slots: handing_over.slots,
        };
        let keys_at_risk = answer.keys_at_risk.into_iter().map(|risk| KeysAtRisk {
            node: risk.node,
            slots: risk.slots,
            uncopied: risk.uncopied,
            evicted: risk.evicted,
        });
        Self {
            keys_at_risk: keys_at_risk.collect(),
            awaiting_comparison: answer.awaiting_comparison,
            comparisons: PendingComparison::all(answer.comparisons),
            handing_over: answer.handing_over.into_iter().map(with_slots).collect(),
            moving: answer.moving.into_iter().map(with_slots).collect(),
            catching_up: answer.catching_up,
            disk_full: answer.disk_full,
            ring: ring.to_string(),
            together: answer.together,
            batches: batches.collect(),
            blocked: blocked.collect(),
        }
    }

    fn uncopied(&self) -> impl Iterator<Item = &KeysAtRisk> {
        self.keys_at_risk.iter().filter(|risk| risk.uncopied)
    }

    /// The next step for the blocked nodes. `view` is the ring, if it could be read.
    fn advice(&self, view: Option<&RingView>) -> String {
        let ring = &self.ring;
        let needs_all = |blocked: &&Blocked| view.is_some_and(|view| blocked.need >= view.rf);
        if let Some(Blocked { node, .. }) = self.blocked.first()
            && view.is_some_and(|view| view.exclusive)
        {
            format!(
                "only {node} holds the state of its slots, so waiting does not help; move them first \
                 with `annulus node drain {ring} {node}`"
            )
        } else if view.is_some_and(RingView::is_external)
            && !self.blocked.iter().any(|blocked| needs_all(&blocked))
        {
            format!(
                "when the other stores have returned and caught up, mark them up or end their \
                 maintenance; `annulus status {ring}` shows which are down or in maintenance"
            )
        } else if let Some(Blocked { node, .. }) = self.blocked.iter().find(needs_all) {
            let is_cold = |view: &RingView| {
                view.mode() == Mode::Cache && view.rf > 1 && view.warm_up.is_none()
            };
            if view.is_some_and(is_cold) {
                return format!(
                    "the ring has no warm-up, so {node} would not be refilled, and waiting does not help; on a \
                     Redis ring, run `annulus ring set {ring} --warm-up 10m` first"
                );
            }
            if view.is_some_and(|view| view.mode() == Mode::Cache && view.rf == 1) {
                return format!(
                    "only {node} holds the entries of its slots, so waiting does not help, and a restart can \
                     lose them; move them first with a weight of 0: see `annulus node weight --help`"
                );
            }
            format!(
                "the ring's quorums need every replica, so waiting does not help; stop {node} and \
                 accept that its slots are unavailable meanwhile, or add replicas first: see `annulus \
                 ring replication --help`"
            )
        } else if view.is_some_and(|view| view.mode() == Mode::Cache && view.paused.is_some()) {
            format!(
                "the ring is paused, so no replica is refilled; run `annulus ring resume {ring}`, and wait \
                 for the other nodes to return and catch up"
            )
        } else if let Some(KeysAtRisk { node, .. }) = self.uncopied().next() {
            format!(
                "wait for the refill, which follows any running change, and repeat this command. If `annulus \
                 check` still reports replica_incomplete then, the keys could not be copied, and restarting \
                 {node} loses them"
            )
        } else if self.disk_full.is_empty() {
            format!(
                "wait for the other nodes to return and catch up; `annulus status {ring}` shows which \
                 are down, are in maintenance or lack data"
            )
        } else {
            let full = self.disk_full.join(", ");
            format!("free up disk space on {full}, then repeat this command")
        }
    }
}

impl Render for Answer {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        for (at, batch) in self.batches.iter().enumerate() {
            writeln!(out, "batch {}: {}", at + 1, batch.join(" "))?;
        }
        for one in &self.keys_at_risk {
            let (node, slots) = (&one.node, one.slots);
            match one.uncopied {
                true => writeln!(
                    out,
                    "cannot stop {node}: another replica lacks some of its keys in {slots} slot(s)"
                )?,
                false => writeln!(
                    out,
                    "restarting {node} can lose keys in {slots} slot(s), which another replica has dropped or evicted"
                )?,
            }
        }
        let lacks_quorum =
            |blocked: &&Blocked| self.uncopied().all(|keys| keys.node != blocked.node);
        for one in self.blocked.iter().filter(lacks_quorum) {
            writeln!(
                out,
                "cannot stop {}: slot {} would have {} live replica(s) and needs {}",
                one.node, one.slot, one.up, one.need
            )?;
        }
        for HandingOver { node, slots } in &self.handing_over {
            writeln!(
                out,
                "cannot stop {node}: it has {slots} slot(s) to hand over"
            )?;
        }
        for HandingOver { node, slots } in &self.moving {
            writeln!(
                out,
                "cannot stop {node}: a mover is working on {slots} of its slots"
            )?;
        }
        for node in &self.awaiting_comparison {
            writeln!(
                out,
                "cannot stop {node}: its replicas are being compared after the upgrade"
            )?;
        }
        for member in &self.comparisons {
            writeln!(out, "still comparing: {member}")?;
        }
        if !self.blocked.is_empty() && !self.catching_up.is_empty() {
            writeln!(out, "still catching up: {}", self.catching_up.join(" "))?;
        }
        if !self.blocked.is_empty() && !self.disk_full.is_empty() {
            writeln!(out, "disk full: {}", self.disk_full.join(" "))?;
        }
        Ok(())
    }
}

/// Prints the batches. The exit code says whether the nodes can be stopped.
pub async fn run(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    nodes: &[NodeId],
    accept: bool,
) -> Result {
    let response = admin.ok_to_restart(ring, nodes).await?;
    let evictions = if accept {
        Ok(())
    } else {
        check_evictions(&response)
    };
    let answer = Answer::new(ring, response);
    render::print(global.output, &answer)?;
    let blocked: Vec<&str> = answer
        .blocked
        .iter()
        .map(|blocked| blocked.node.as_str())
        .collect();
    if !blocked.is_empty() {
        let view = ring_view(admin, ring).await.ok();
        return Err(Failure::refused(
            format!("{} cannot be stopped now", blocked.join(", ")),
            answer.advice(view.as_ref()),
        ));
    }
    if let Some(HandingOver { node, .. }) = answer.handing_over.first() {
        return Err(Failure::refused(
            format!("{node} has not handed over its slots yet"),
            format!("repeat this command; if it lasts, see `annulus status {ring}`"),
        ));
    }
    if let Some(HandingOver { node, .. }) = answer.moving.first() {
        return Err(Failure::refused(
            format!("a mover is working on {node}"),
            format!(
                "run `annulus node maintain {ring} {node} --for 30m --wait`, which also holds back its next tasks"
            ),
        ));
    }
    if !answer.awaiting_comparison.is_empty() {
        return Err(Failure::refused(
            format!(
                "{} cannot be stopped before these members have compared their replicas: {}",
                answer.awaiting_comparison.join(", "),
                PendingComparison::summary(&answer.comparisons)
            ),
            "repeat this command; `annulus cluster upgrade status` shows their progress",
        ));
    }
    if !nodes.is_empty() && !answer.together {
        return Err(Failure::refused(
            "these nodes cannot all be stopped at once",
            "stop one batch, wait until `annulus status` shows it up, then stop the next",
        ));
    }
    evictions
}

/// Fails if a node that gives up its slots can lose keys that their other replicas have evicted or keep dropping.
pub(super) fn check_evictions(response: &OkToRestartResponse) -> Result {
    match response.keys_at_risk.iter().find(|keys| keys.evicted) {
        Some(keys) => Err(Failure::refused(
            format!(
                "{} may have the only copy of keys that another replica has evicted or keeps dropping",
                keys.node
            ),
            "waiting does not help; to give up those keys, retry with --accept",
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_at_risk_are_shown_by_node() {
        for (uncopied, expected) in [
            (
                true,
                "cannot stop n1: another replica lacks some of its keys in 3 slot(s)",
            ),
            (false, "restarting n1 can lose keys in 3 slot(s)"),
        ] {
            let response = OkToRestartResponse {
                keys_at_risk: vec![ok_to_restart_response::KeysAtRisk {
                    node: "n1".into(),
                    slots: 3,
                    uncopied,
                    evicted: false,
                }],
                ..OkToRestartResponse::default()
            };
            let (ring, mut out) = ("users".parse::<RingName>().unwrap(), Vec::new());
            Answer::new(&ring, response).table(&mut out).unwrap();
            assert!(out.starts_with(expected.as_bytes()), "{expected}");
        }
    }

    #[test]
    fn waiting_is_not_advised_with_a_full_disk_or_one_replica() {
        for (rf, exclusive, need, full, expected) in [
            (3, false, 2, None, "wait for the other nodes"),
            (3, false, 2, Some("n3"), "free up disk space on n3"),
            (1, false, 1, None, "waiting does not help"),
            (1, true, 1, None, "annulus node drain users"),
        ] {
            let response = OkToRestartResponse {
                blocked: vec![ok_to_restart_response::Blocked {
                    need,
                    ..ok_to_restart_response::Blocked::default()
                }],
                disk_full: Vec::from_iter(full.map(str::to_owned)),
                ..OkToRestartResponse::default()
            };
            let ring = "users".parse::<RingName>().unwrap();
            let view = RingView {
                rf,
                exclusive,
                ..RingView::default()
            };
            let advice = Answer::new(&ring, response).advice(Some(&view));
            assert!(advice.contains(expected), "{advice}");
        }
    }
}
