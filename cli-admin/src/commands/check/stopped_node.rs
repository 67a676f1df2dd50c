//! The remedy for a member that is down and does not run. It names only commands that suit the ring now.

use crate::output::views::ChangeKind;
use crate::output::views::NodeState;
use annulus_membership::condition::Code;

use crate::output::views::{ChangeView, NodeView, RingView};

const RESTART: &str = "check its process and network";

pub fn remedy(ring: &RingView, node: &NodeView) -> String {
    let name = &node.node;
    if ring.condition(Code::RebuildPending, name).is_some() {
        return "start it with an empty directory, which begins its rebuild".to_owned();
    }
    if let Some(ChangeView { id, .. }) = abortable_join(ring, node) {
        return format!("{RESTART}; if it will not return, run `annulus change abort RING {id}`");
    }
    if let Some(rollback) = ring.condition(Code::OnlyReplicaDown, name) {
        // The former owners still hold its slots, which a removal would abandon.
        return rollback.message.clone();
    }
    let is_needed = node.replica_ranges > 0 && live_holders(ring, name).count() < ring.rf as usize;
    let leave = match is_needed {
        true => format!(
            "start a new node in its zone and run `annulus node replace RING {name} NEW --dead`"
        ),
        false => format!("run `annulus node remove RING {name} --dead`"),
    };
    let leave = match ring.mode() {
        annulus_membership::Mode::Durable if node.replica_ranges > 0 => {
            format!("{leave}, which names any risk that you must confirm")
        }
        _ => leave,
    };
    if ring.exclusive && node.replica_ranges > 0 {
        format!("{RESTART}; to give up its state and restart its slots empty, {leave}")
    } else if ring.suggests_rebuild(node) {
        format!(
            "{RESTART}; if it has lost its disk, run `annulus node rebuild RING {name}`; if it is \
             permanently lost, {leave}"
        )
    } else {
        format!("{RESTART}; if it is permanently lost, {leave}")
    }
}

/// The other members that can be given slots. The node itself may not be marked down yet.
fn live_holders<'a>(ring: &'a RingView, but: &'a str) -> impl Iterator<Item = &'a NodeView> {
    let members = ring
        .nodes
        .iter()
        .filter(|member| member.member && !member.down);
    members.filter(move |member| {
        member.node != but && member.weight > 0 && member.state != NodeState::Removed
    })
}

/// The open change that brings `node` in, while no slot has switched to it.
fn abortable_join<'a>(ring: &'a RingView, node: &NodeView) -> Option<&'a ChangeView> {
    if ring.change_transition().is_none() || ring.has_switched_to(node) {
        return None;
    }
    ring.changes.iter().find(|change| {
        let joiner = (change.replacement.as_ref())
            .or((change.kind == ChangeKind::Join).then_some(&change.node));
        change.is_open() && joiner == Some(&node.node)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(rf: u32, members: usize) -> RingView {
        let node = |at| NodeView {
            node: format!("n{at}"),
            member: true,
            weight: 100,
            down: at == 0,
            replica_ranges: 8,
            ..NodeView::default()
        };
        RingView {
            rf,
            nodes: (0..members).map(node).collect(),
            ..RingView::default()
        }
    }

    #[test]
    fn a_rebuild_is_advised_only_if_there_are_other_replicas() {
        for (rf, is_advised) in [(3, true), (1, false)] {
            let ring = ring(rf, 4);
            let remedy = remedy(&ring, &ring.nodes[0]);
            assert_eq!(remedy.contains("node rebuild"), is_advised, "{remedy}");
        }
    }

    #[test]
    fn a_member_that_the_replication_factor_needs_is_replaced_instead_of_removed() {
        for (members, command) in [(3, "node replace"), (4, "node remove")] {
            let ring = ring(3, members);
            assert!(remedy(&ring, &ring.nodes[0]).contains(command));
        }
    }
}
