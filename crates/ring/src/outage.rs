//! The rules by which nodes keep serving without the control plane.
//!
//! ```text
//!   a client is ahead of its node    --> NodeView::serves_newer
//!   a node restarts on a saved view  --> its peers' statements --> NodeView::resumable
//!   a peer has given its statement   --> Vouch, until a leader shows that the node is not declared dead
//! ```
//!
//! A restarted node may have been declared stopped, and an operator's word then counts in place of its
//! seal. It therefore resumes only the slots for which every node that could act on that word has
//! vouched for it. The agent and the nodes in the model tests use the same functions.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Availability, Checksum, Endpoint, Epoch, Handle, Incarnation, Member, MemberState, NodeId,
    Slot, Snapshot,
    admission::{NodeView, Stamp},
};

/// What a peer has said about its newest view since this process started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    /// The generation and epoch of the view.
    pub stamp: Stamp,
    /// The checksum of its snapshot.
    pub checksum: Checksum,
    /// Whether the peer has durably recorded a [`Vouch`] for this node.
    pub vouches: bool,
    /// The slots in which the peer takes part after its own restart. `None` if its process has had a
    /// view from a leader, and so takes part in all of them.
    pub resumed: Option<BTreeSet<Slot>>,
}

/// Why a restarted node resumes no slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Excluded {
    /// The view does not list this incarnation.
    #[error("it is not a member of the ring")]
    NotMember,
    /// The node's slots may have failed over, or it may have been declared dead.
    #[error("it is marked down")]
    MarkedDown,
    /// Another process may run at the published address.
    #[error("its address differs from the one that the ring publishes")]
    Moved,
}

/// A node's record that it let a restarted peer resume. Until a leader shows otherwise, that peer may be
/// serving although an operator has declared it stopped.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Vouch {
    /// The peer's incarnation.
    pub incarnation: Incarnation,
    /// The peer's address.
    pub endpoint: Endpoint,
    /// The epoch that this node stated.
    pub epoch: Epoch,
}

impl Vouch {
    fn member<'a>(&self, peer: &NodeId, snapshot: &'a Snapshot) -> Option<&'a Member> {
        let member = snapshot.member(peer);
        member.filter(|member| member.incarnation == self.incarnation)
    }

    /// Whether the node must not adopt a view, because a slot that `peer` may still serve has restarted
    /// empty in it. `begun_empty` has the view's restarts of the slots that this node holds.
    #[must_use]
    pub fn blocks_view(
        &self,
        peer: &NodeId,
        snapshot: &Snapshot,
        begun_empty: &BTreeMap<Slot, Epoch>,
    ) -> bool {
        let member = self.member(peer, snapshot);
        member.is_none_or(|member| member.availability == Availability::Down)
            && begun_empty.values().any(|epoch| *epoch > self.epoch)
    }

    /// Whether the node must not follow a directive that lists the members in `dead`, because a failover
    /// could count `peer` as stopped.
    #[must_use]
    pub fn blocks_directive(
        &self,
        peer: &NodeId,
        snapshot: &Snapshot,
        dead: &BTreeSet<Handle>,
    ) -> bool {
        let member = self.member(peer, snapshot);
        member.is_some_and(|member| dead.contains(&member.handle))
    }
}

/// The rules for a node without a leader.
impl NodeView {
    /// Whether a node of a durable ring may judge a client's request by this view, although `stamp` is
    /// newer. That is safe if any two write quorums overlap, because the replicas then reject an owner
    /// that the newer epoch has deposed. It must not be used for requests between nodes.
    #[must_use]
    pub fn serves_newer(&self, stamp: Stamp) -> bool {
        let Some(lookup) = &self.lookup else {
            return false;
        };
        let quorums = lookup.snapshot().quorums();
        stamp.generation == self.generation()
            && stamp.epoch > self.epoch()
            && [quorums.old, quorums.new]
                .iter()
                .all(|replication| replication.w > replication.rf / 2)
    }

    /// The generation and epoch of this view.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        Stamp {
            generation: self.generation(),
            epoch: self.epoch(),
        }
    }

    /// Checks that a restarted node, which listens at `endpoint`, may resume any slot under this view.
    ///
    /// # Errors
    /// The reason why it may not.
    pub fn may_resume(&self, endpoint: &Endpoint) -> Result<(), Excluded> {
        let member = self
            .lookup
            .as_ref()
            .zip(self.own)
            .and_then(|(of, own)| of.member(own));
        match member {
            None => Err(Excluded::NotMember),
            Some(member) if member.availability == Availability::Down => Err(Excluded::MarkedDown),
            Some(member) if member.endpoint != *endpoint => Err(Excluded::Moved),
            Some(_) => Ok(()),
        }
    }

    /// Those of `slots` that a restarted node of a durable ring may resume under this view, whose
    /// snapshot has `checksum`. Check [`Self::may_resume`] first. O(members + slots x rf).
    ///
    /// Every other member of the slot's write set must vouch under the same view, because any of them
    /// could succeed the owner. If all replicas were declared stopped, any member that is not [drained](is_drained)
    /// could restart the slot empty. So a replica that stays must already take part in the slot, or all
    /// of those members must vouch.
    #[must_use]
    pub fn resumable(
        &self,
        slots: impl IntoIterator<Item = Slot>,
        checksum: Checksum,
        statements: &BTreeMap<NodeId, Statement>,
    ) -> BTreeSet<Slot> {
        let (Some(lookup), Some(own)) = (&self.lookup, self.own) else {
            return BTreeSet::new();
        };
        if statements
            .values()
            .any(|statement| statement.stamp > self.stamp())
        {
            return BTreeSet::new();
        }
        let members = &lookup.snapshot().members;
        let peers = || members.iter().filter(|member| member.handle != own);
        let vouching: BTreeMap<Handle, &Statement> = peers()
            .filter_map(|peer| Some((peer.handle, statements.get(&peer.node_id)?)))
            .filter(|(_, statement)| statement.confirms(self.stamp(), checksum))
            .collect();
        let mut absent = peers().filter(|peer| !vouching.contains_key(&peer.handle));
        let all_vouch = absent.all(|peer| is_drained(lookup.snapshot(), peer));
        let may_resume = |slot: &Slot| {
            let sets = self.sets(*slot);
            let takes_part = |peer: &Handle| {
                let resumed = vouching
                    .get(peer)
                    .map(|statement| statement.resumed.as_ref());
                resumed.is_some_and(|slots| slots.is_none_or(|slots| slots.contains(slot)))
            };
            let mut staying = sets.old.iter().filter(|handle| sets.new.contains(handle));
            sets.old.len().min(sets.new.len()) > 1
                && sets
                    .write_set()
                    .iter()
                    .all(|handle| *handle == own || vouching.contains_key(handle))
                && (all_vouch || staying.any(takes_part))
        };
        slots.into_iter().filter(may_resume).collect()
    }
}

impl Statement {
    /// Whether the peer vouches under exactly this view.
    #[must_use]
    pub fn confirms(&self, stamp: Stamp, checksum: Checksum) -> bool {
        self.vouches && (self.stamp, self.checksum) == (stamp, checksum)
    }
}

/// Whether `snapshot` shows that the member's drain has ended, so that this incarnation never gets a slot
/// again. During a transition it cannot show that: an abort may make a draining member active, even one
/// that holds no slot.
#[must_use]
pub fn is_drained(snapshot: &Snapshot, member: &Member) -> bool {
    member.state == MemberState::Draining && snapshot.transition.is_none()
}

/// Whether a restarted `node` of a cache ring may adopt `snapshot`, which has `checksum`. A cache cannot
/// resume slot by slot, because its clients may bypass the agent. So every other member that is up must
/// vouch under the same view, and there must be one.
#[must_use]
pub fn cache_may_resume(
    node: &NodeId,
    snapshot: &Snapshot,
    checksum: Checksum,
    statements: &BTreeMap<NodeId, Statement>,
) -> bool {
    let (generation, epoch) = (snapshot.generation, snapshot.epoch);
    let stamp = Stamp { generation, epoch };
    let up = snapshot.members.iter();
    let up = up.filter(|member| member.availability == Availability::Up);
    let (own, peers): (Vec<&Member>, Vec<&Member>) = up.partition(|member| member.node_id == *node);
    let confirms = |peer: &&Member| {
        statements
            .get(&peer.node_id)
            .is_some_and(|statement| statement.confirms(stamp, checksum))
    };
    !own.is_empty()
        && !peers.is_empty()
        && peers.iter().all(confirms)
        && statements
            .values()
            .all(|statement| statement.stamp <= stamp)
}
