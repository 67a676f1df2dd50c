//! Shows and confirms the slots that a forced removal puts at risk.

use std::io::{self, Write};

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use serde::Serialize;

use super::ForcedRemovalArgs;
use crate::{
    admin::ring_view,
    exit::{Failure, Result},
    input::{
        Global,
        slots::{self, Confirmed},
    },
    output::render::{self, Render},
};

const TORN_TAGS: &str = "a tag in a slot that loses writes may keep part of a transaction; see \
                         docs/kv/operate.md#restore-only-some-tags";

/// Runs `annulus node at-risk`.
pub(super) async fn run(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    node: &NodeId,
) -> Result {
    let risk = admin.slots_at_risk(ring, node).await?;
    let status = ring_view(admin, ring).await?;
    let owner = status.node(node).filter(|_| status.exclusive);
    let set = |spans: &[v1::SlotSpan], digest| SlotSet {
        count: slots::count(spans),
        slots: slots::to_text(spans),
        digest,
    };
    let view = AtRisk {
        lost: set(&risk.lost, risk.lost_digest),
        begin_empty: set(&risk.empty, risk.empty_digest),
        running: risk.running,
        has_tags: status.hash_tags,
        exclusive_slots: owner.map(|owner| owner.owned_ranges),
    };
    render::print(global.output, &view)
}

impl ForcedRemovalArgs {
    /// The confirmations to send, with each digest replaced by the slots that it stands for.
    pub async fn resolve(
        self,
        admin: &AdminClient,
        ring: &RingName,
        node: &NodeId,
    ) -> Result<v1::Burial> {
        let view = ring_view(admin, ring).await?;
        let status = view.node(node);
        if status.is_some_and(|known| known.recovering_left_ms.is_some()) {
            eprintln!("warning: {node} is running and recovering; to keep it, abort this change");
        }
        if let Some(owner) =
            status.filter(|known| view.exclusive && known.down && known.owned_ranges > 0)
        {
            eprintln!(
                "warning: the {} slot(s) of {node} lose their state, and restart empty once the safety \
                 window has run out",
                owner.owned_ranges
            );
        }
        let has_one_copy = !view.exclusive && view.kind == "cache" && view.rf == 1;
        if let Some(owner) =
            status.filter(|node| has_one_copy && node.down && node.owned_ranges > 0)
        {
            eprintln!(
                "warning: the {} slot(s) of {node} have no other replica, and restart empty",
                owner.owned_ranges
            );
        }
        if view.hash_tags && self.lost.is_some() {
            eprintln!("warning: {TORN_TAGS}");
        }
        if view.exclusive && self.stopped.is_some() {
            eprintln!("note: --stopped does not shorten the wait on an exclusive ring");
        }
        let has_digest = [&self.lost, &self.begin_empty]
            .iter()
            .any(|given| matches!(given, Some(Confirmed::Digest(_))));
        let risk = if has_digest {
            admin.slots_at_risk(ring, node).await?
        } else {
            v1::SlotsAtRisk::default()
        };
        let spans = |flag, given, current: String, at_risk| match given {
            None => Ok(Vec::new()),
            Some(Confirmed::Slots(spans)) => Ok(spans.0),
            Some(Confirmed::Digest(digest)) if digest == current => Ok(at_risk),
            Some(Confirmed::Digest(digest)) => Err(Failure::rejected(
                "StaleDigest",
                &format!("{flag} {digest} does not match the slots that are now at risk"),
                &format!("review them with `annulus node at-risk {ring} {node}`"),
            )),
        };
        Ok(v1::Burial {
            lost: spans("--lost", self.lost, risk.lost_digest, risk.lost)?,
            empty: spans(
                "--begin-empty",
                self.begin_empty,
                risk.empty_digest,
                risk.empty,
            )?,
            stopped: self.stopped,
        })
    }
}

#[derive(Serialize)]
struct AtRisk {
    lost: SlotSet,
    begin_empty: SlotSet,
    /// Nodes that hold replicas of these slots and are running, but are still marked down.
    running: Vec<String>,
    #[serde(skip)]
    has_tags: bool,
    /// Exclusive rings: the number of slots whose state is lost. They need no confirmation.
    exclusive_slots: Option<u32>,
}

#[derive(Serialize)]
struct SlotSet {
    count: usize,
    slots: String,
    digest: String,
}

/// Truncates a list of slot ranges, which can have thousands of entries.
fn abridged(slots: &str) -> String {
    const SHOWN: usize = 20;
    match slots.match_indices(',').nth(SHOWN - 1) {
        Some((end, _)) => format!("{},... (`-o json` lists all)", &slots[..end]),
        None => slots.to_owned(),
    }
}

impl Render for AtRisk {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        if let Some(count) = self.exclusive_slots {
            return writeln!(
                out,
                "{count} slot(s) lose the state that the node holds, and restart empty on other nodes"
            );
        }
        for (set, risk, flag) in [
            (&self.lost, "may lose acknowledged writes", "--lost"),
            (&self.begin_empty, "have no live replica", "--begin-empty"),
        ] {
            writeln!(out, "{} slot(s) {risk}", set.count)?;
            if set.count > 0 {
                writeln!(out, "  {}", abridged(&set.slots))?;
                if self.running.is_empty() {
                    writeln!(out, "  confirm with `{flag} {}`", set.digest)?;
                }
            }
        }
        if self.has_tags && self.lost.count > 0 {
            writeln!(out, "{TORN_TAGS}")?;
        }
        if !self.running.is_empty() {
            writeln!(
                out,
                "running nodes hold replicas of these slots ({}); wait until they are marked up",
                self.running.join(", ")
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::abridged;

    #[test]
    fn a_long_list_of_slots_is_abridged() {
        let list = |count| vec!["5-7"; count].join(",");
        assert_eq!(abridged(&list(20)), list(20));
        assert_eq!(
            abridged(&list(4_000)),
            list(20) + ",... (`-o json` lists all)"
        );
    }
}
