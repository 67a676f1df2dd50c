//! A ring's members, indexed by node ID and by handle.

use std::{
    collections::{BTreeMap, btree_map},
    ops::Deref,
};

use annulus_ring::{Handle, Member, NodeId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A map of members by node ID, with a second index by handle. Replica sets refer to members by handle,
/// and a linear search would stall the leader for seconds at 10,000 members and 2^18 slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    by_id: BTreeMap<NodeId, Member>,
    ids: BTreeMap<Handle, NodeId>,
}

impl Members {
    /// The member with this handle. O(log members).
    #[must_use]
    pub fn by_handle(&self, handle: Handle) -> Option<&Member> {
        self.by_id.get(self.ids.get(&handle)?)
    }

    /// Inserts a member, replacing any with the same node ID. O(log members).
    pub fn insert(&mut self, member: Member) {
        self.remove(&member.node_id);
        self.ids.insert(member.handle, member.node_id.clone());
        self.by_id.insert(member.node_id.clone(), member);
    }

    /// Removes and returns a member. O(log members).
    pub fn remove(&mut self, node: &NodeId) -> Option<Member> {
        let member = self.by_id.remove(node)?;
        // The handle may already have been reused by another member.
        if self.ids.get(&member.handle) == Some(node) {
            self.ids.remove(&member.handle);
        }
        Some(member)
    }

    /// Mutable access to a member. The caller must not change its node ID or handle.
    pub(crate) fn get_mut(&mut self, node: &NodeId) -> Option<&mut Member> {
        self.by_id.get_mut(node)
    }
}

impl Deref for Members {
    type Target = BTreeMap<NodeId, Member>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl<'a> IntoIterator for &'a Members {
    type Item = (&'a NodeId, &'a Member);
    type IntoIter = btree_map::Iter<'a, NodeId, Member>;

    fn into_iter(self) -> Self::IntoIter {
        self.by_id.iter()
    }
}

impl Extend<Member> for Members {
    fn extend<T: IntoIterator<Item = Member>>(&mut self, members: T) {
        members.into_iter().for_each(|member| self.insert(member));
    }
}

impl Serialize for Members {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(to)
    }
}

impl<'de> Deserialize<'de> for Members {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let by_id = BTreeMap::<NodeId, Member>::deserialize(from)?;
        let mut members = Self::default();
        members.extend(by_id.into_values());
        Ok(members)
    }
}
