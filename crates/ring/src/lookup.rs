//! The hot path: maps a key to its slot and replica set through one compiled, immutable table.
//!
//! The table shows the cost of each kind of access. To measure it on your machine, run `cargo run
//! --release -p annulus-bench --features peers -- ring lookup`.
//!
//! | access | cost |
//! |---|---|
//! | [`Lookup::route`] directly on a table | the hash, one load of 8 or 16 bytes |
//! | the same through a thread's cached handle (`annulus_client::Reader`) | plus one load to check that the table is still the newest |
//! | the same through a shared handle (`annulus_client::Client`) | plus a wait-free guard: two atomic writes |
//! | [`Lookup::lookup_batch`] | per key as `route`; cache misses of a block overlap |
//!
//! No access allocates, locks or updates a counter. Readers hold one `Arc` per thread, not per key. A new
//! snapshot compiles to a new table, and the old one is freed once its last reader has moved on.

use std::sync::Arc;

use crate::{
    Endpoint, Epoch, Handle, HashName, Layout, Member, NodeId, RangeSets, Services, Slot,
    SlotTable, Snapshot, SnapshotError, Step, TokenRange, placement::changed_slots,
};

mod cells;
mod index;

use cells::Cells;
pub use index::{IndexError, MAX_TOKENS, TokenIndex};

/// The number of keys that a batch hashes before looking them up. It is enough to fill a core's
/// outstanding cache misses, and small enough to stay in registers and the L1 cache.
const BLOCK: usize = 32;

/// A validated snapshot, with its read sets laid out for fast lookup.
///
/// [`Lookup::route`] costs the hash and one load from the table, with no allocation or lock. Memory in
/// addition to the snapshot: 8 bytes x 2^k with rf 1 to 3, or 16 with rf 4 to 7 (128 KiB for k = 14, rf
/// 3), plus 4 bytes per handle up to the highest.
#[derive(Clone, Debug)]
pub struct Lookup {
    // The hot path's fields are copied here to avoid following the snapshot's pointer.
    /// `None` with hash tags, so that other rings need no second branch.
    hash: Option<HashName>,
    bits: u8,
    /// 32 - `bits`: turns the upper half of a hash into its slot.
    shift: u32,
    seed: u64,
    /// Each slot's read set: its old replica set, or the new one after a transition's switch.
    read: Cells,
    snapshot: Arc<Snapshot>,
    /// Maps a handle to its index in `snapshot.members`, or to [`NO_MEMBER`] if it is unused.
    by_handle: Box<[u32]>,
    services: Services,
}

/// Marks an unused handle in `by_handle`.
const NO_MEMBER: u32 = u32::MAX;

/// Why a key has no owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    /// The slot has no replicas: the ring is not bootstrapped, or no node has a nonzero weight.
    #[error(
        "no node owns slot {slot} at epoch {epoch}; bootstrap the ring or join a node with a \
         nonzero weight"
    )]
    NoOwner {
        /// The epoch of the lookup.
        epoch: Epoch,
        /// The slot of the key.
        slot: Slot,
    },
}

/// A key's slot and replicas at one epoch.
#[derive(Clone, Copy, Debug)]
pub struct Route<'a> {
    lookup: &'a Lookup,
    /// Hash of the key.
    pub hash: u64,
    /// The key's slot.
    pub slot: Slot,
    replicas: &'a [Handle],
}

impl Lookup {
    /// Checks the snapshot and lays out its table. O(slots x rf + members).
    ///
    /// # Errors
    /// [`SnapshotError`] from [`Snapshot::check`].
    pub fn compile(snapshot: Arc<Snapshot>) -> Result<Self, SnapshotError> {
        snapshot.check()?;
        let table = &snapshot.layout.slots;
        let mut read = Cells::new(
            longest(&snapshot),
            table.slots().map(|slot| table.list(slot)),
        );
        for change in switched(&snapshot) {
            read.set(change.slot.index(), &change.to);
        }
        Ok(Self::from_read_sets(snapshot, read))
    }

    /// Compiles a later snapshot of the same ring incrementally: only changed replica sets are checked
    /// and laid out again. The result always equals that of [`Lookup::compile`].
    ///
    /// Costs two passes to compare and copy (2 bytes x rf, and 8 or 16 bytes, per slot), plus O(members)
    /// and O(rf) per changed slot. If k or rf changed or a member left, it costs a full compile.
    ///
    /// # Errors
    /// As [`Lookup::compile`].
    pub fn updated(&self, snapshot: Arc<Snapshot>) -> Result<Self, SnapshotError> {
        let (old, new) = (&self.snapshot.layout.slots, &snapshot.layout.slots);
        let shape = |table: &SlotTable, snapshot| (table.bits(), table.rf(), longest(snapshot));
        if shape(old, &self.snapshot) != shape(new, &snapshot) {
            return Self::compile(snapshot);
        }
        let changed = changed_slots(old, new);
        snapshot.check_after(&self.snapshot, &changed)?;
        let mut read = self.read.clone();
        // Undo the previous snapshot's switch, apply the table's changes, then apply the new switch.
        for change in switched(&self.snapshot) {
            read.set(change.slot.index(), new.list(change.slot));
        }
        for slot in changed {
            read.set(slot.index(), new.list(slot));
        }
        for change in switched(&snapshot) {
            read.set(change.slot.index(), &change.to);
        }
        Ok(Self::from_read_sets(snapshot, read))
    }

    fn from_read_sets(snapshot: Arc<Snapshot>, read: Cells) -> Self {
        let highest = snapshot
            .members
            .iter()
            .map(|member| member.handle.index())
            .max();
        let mut by_handle = vec![NO_MEMBER; highest.map_or(0, |highest| highest + 1)];
        for (at, member) in (0_u32..).zip(&snapshot.members) {
            by_handle[member.handle.index()] = at;
        }
        let layout = &snapshot.layout;
        Self {
            hash: (!layout.hash_tags()).then_some(layout.hash),
            services: Services::new(),
            bits: layout.slots.bits(),
            shift: 32 - u32::from(layout.slots.bits()),
            seed: layout.seed,
            read,
            by_handle: by_handle.into(),
            snapshot,
        }
    }

    /// Whether both tables route every key alike, with the same epoch, members and services.
    #[must_use]
    pub fn same(&self, other: &Self) -> bool {
        self.read == other.read
            && self.by_handle == other.by_handle
            && self.snapshot == other.snapshot
            && self.services == other.services
    }

    /// The snapshot that was compiled.
    #[must_use]
    pub fn snapshot(&self) -> &Arc<Snapshot> {
        &self.snapshot
    }

    /// The epoch of the compiled snapshot.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.snapshot.epoch
    }

    /// The member with this handle.
    #[must_use]
    pub fn member(&self, handle: Handle) -> Option<&Member> {
        let at = *self.by_handle.get(handle.index())?;
        // `NO_MEMBER` is out of bounds, so it yields `None`.
        self.snapshot.members.get(at as usize)
    }

    /// Attaches the service addresses of this table's epoch. A newly compiled or updated table has
    /// none; clients and agents attach them.
    #[must_use]
    pub fn with_services(self, services: Services) -> Self {
        Self { services, ..self }
    }

    /// A member's service address, if its agent has published one. O(log members).
    #[must_use]
    pub fn service(&self, node: &NodeId) -> Option<&Endpoint> {
        self.services.get(node)
    }

    /// Hash of a key under this layout.
    #[must_use]
    #[inline(always)]
    pub fn hash(&self, key: &[u8]) -> u64 {
        // Inline the default hash into the caller's loop: as a call, a lookup took 11 ns instead of 5.
        // The other hashes stay out of line to keep that loop small.
        match self.hash {
            Some(HashName::Xxh3_64) => HashName::Xxh3_64.hash(self.seed, key),
            _ => hash_out_of_line(&self.snapshot.layout, key),
        }
    }

    /// The slot of a key.
    #[must_use]
    #[inline]
    pub fn slot(&self, key: &[u8]) -> Slot {
        Slot::of(self.hash(key), self.bits)
    }

    /// Read set of a slot, owner first; may be empty.
    #[must_use]
    #[inline]
    pub fn read_list(&self, slot: Slot) -> &[Handle] {
        self.read.list(slot.index())
    }

    /// A slot's old and new replica sets and its transition step.
    #[must_use]
    pub fn sets(&self, slot: Slot) -> RangeSets<'_> {
        self.snapshot.sets(slot)
    }

    /// Finds the slot and replicas of `key`.
    ///
    /// # Errors
    /// [`LookupError::NoOwner`] if the slot has no replicas.
    #[inline(always)]
    pub fn route(&self, key: &[u8]) -> Result<Route<'_>, LookupError> {
        self.route_hash(self.hash(key))
    }

    /// Finds the slot and replicas of a key's hash.
    ///
    /// # Errors
    /// As [`Lookup::route`].
    #[inline(always)]
    pub(crate) fn route_hash(&self, hash: u64) -> Result<Route<'_>, LookupError> {
        // Equal to `Slot::of`, but faster: it uses only the hash's upper half, so the CPU need not wait for
        // XXH3's last step, which changes only the lower half.
        let slot = Slot((hash >> 32) as u32 >> self.shift);
        let replicas = self.read.list(slot.index());
        if replicas.is_empty() {
            return Err(LookupError::NoOwner {
                epoch: self.epoch(),
                slot,
            });
        }
        Ok(Route {
            lookup: self,
            hash,
            slot,
            replicas,
        })
    }

    /// Routes many keys, calling `each` with every key's index and result, in order.
    ///
    /// All results come from this table. Keys are hashed in blocks before they are looked up, so that
    /// cache misses in large tables overlap.
    ///
    /// ```
    /// # fn owners(lookup: &annulus_ring::Lookup) {
    /// let keys = ["user:1", "user:2", "user:3"];
    /// let mut owners = vec![None; keys.len()];
    /// lookup.lookup_batch(&keys, |at, route| {
    ///     owners[at] = route.ok().map(|route| route.owner().node_id.clone());
    /// });
    /// # }
    /// ```
    #[inline]
    pub fn lookup_batch<'a, K: AsRef<[u8]>>(
        &'a self,
        keys: &[K],
        mut each: impl FnMut(usize, Result<Route<'a>, LookupError>),
    ) {
        let mut hashes = [0; BLOCK];
        for (block, keys) in keys.chunks(BLOCK).enumerate() {
            for (hash, key) in hashes.iter_mut().zip(keys) {
                *hash = self.hash(key.as_ref());
            }
            for (at, hash) in hashes[..keys.len()].iter().enumerate() {
                each(block * BLOCK + at, self.route_hash(*hash));
            }
        }
    }
}

#[cold]
#[inline(never)]
fn hash_out_of_line(layout: &Layout, key: &[u8]) -> u64 {
    layout.hash_key(key)
}

/// The maximum size of a read set, before or after a transition's switch.
fn longest(snapshot: &Snapshot) -> u8 {
    let quorums = snapshot.quorums();
    quorums.old.rf.max(quorums.new.rf)
}

/// The slot changes whose new replica sets serve reads. Empty unless a transition has switched.
fn switched(snapshot: &Snapshot) -> &[crate::SlotChange] {
    match &snapshot.transition {
        Some(transition) if transition.step == Step::Switched => &transition.target,
        Some(_) | None => &[],
    }
}

impl<'a> Route<'a> {
    /// The epoch of the snapshot that produced this route.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.lookup.epoch()
    }

    /// The token range of the key's slot.
    #[must_use]
    pub fn range(&self) -> TokenRange {
        self.slot.range(self.lookup.bits)
    }

    /// Handles of the read set, owner first, never empty.
    #[must_use]
    pub fn handles(&self) -> &'a [Handle] {
        self.replicas
    }

    /// The slot's owner: the first node of the read set.
    #[must_use]
    pub fn owner(&self) -> &'a Member {
        self.member(self.replicas[0])
    }

    /// The owner's service address. See [`Lookup::service`].
    #[must_use]
    pub fn service(&self) -> Option<&'a Endpoint> {
        self.lookup.service(&self.owner().node_id)
    }

    /// Members of the read set, owner first.
    pub fn members(self) -> impl Iterator<Item = &'a Member> {
        self.replicas.iter().map(move |handle| self.member(*handle))
    }

    fn member(&self, handle: Handle) -> &'a Member {
        self.lookup
            .member(handle)
            .expect("Snapshot::check found a member for every listed handle")
    }
}
