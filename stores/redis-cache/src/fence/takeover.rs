//! What a server had received from a slot's former owner when it became the owner itself. A gateway whose write
//! was in flight at that moment reads this to learn whether the write has survived.

use annulus_agent::NodeView;
use annulus_ring::Slot;

use super::state::State;

/// The key of the Redis hash with a [`Takeover`] per slot. It is not part of the fence, which released gateways read
/// in full at every epoch.
pub(crate) const TAKEOVERS_KEY: &str = "annulus:takeovers";
/// For how many epochs after the last takeover the hash is kept.
const KEPT_EPOCHS: u64 = 12;
/// The length of a key's digest in a record. See `order_write` in `lua/fence.lua`.
const DIGEST_LENGTH: usize = 20;

/// The slots that `state` takes over from another replica, each with the start of its field. `stored` is the fence
/// that `state` replaces.
pub(super) fn new_takeovers(view: &NodeView, state: &State, stored: &State) -> Vec<(Slot, String)> {
    let takeover = |slot: &Slot| {
        let (term, was) = (view.reign(*slot).0, stored.slots.get(slot)?);
        let is_new = view.owns(*slot) && term > stored.epoch && was.shared;
        is_new.then(|| (*slot, format!("{term} {}", was.floor)))
    };
    let slots = state.slots.keys().filter(|_| stored.bits == state.bits);
    slots.filter_map(takeover).collect()
}

/// Whether a write can still be in flight from before one of the server's ownership terms.
pub(super) fn has_recent_term(view: &NodeView, state: &State) -> bool {
    let mut owned = state.slots.keys().filter(|slot| view.owns(**slot));
    owned.any(|slot| state.epoch < view.reign(*slot).0 + KEPT_EPOCHS)
}

/// A slot's field in [`TAKEOVERS_KEY`]: `TERM FLOOR`, and then the slot's record of received writes at that moment,
/// `EPOCH VERSION [SINCE DIGEST:VERSION ...]`.
#[derive(Debug)]
pub(crate) struct Takeover<'a> {
    /// The first epoch of the ownership term. The server may have had a later term since.
    pub term: u64,
    /// The slot's floor until then. From that epoch on, the server's part in the slot did not change.
    pub floor: u64,
    /// The newest epoch among the received writes.
    pub written_in: u64,
    /// `recent` has the keys of all writes of that epoch with a higher version.
    since: u64,
    recent: Vec<(&'a str, u64)>,
}

impl<'a> Takeover<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut words = text.split(' ');
        let mut number = || words.next()?.parse().ok();
        let (term, floor, written_in, last) = (number()?, number()?, number()?, number()?);
        let since = number().unwrap_or(last);
        let item = |word: &'a str| {
            let (digest, version) = word.split_once(':')?;
            Some((digest, version.parse().ok()?))
        };
        Some(Self {
            term,
            floor,
            written_in,
            since,
            recent: words.map(item).collect::<Option<_>>()?,
        })
    }

    /// Whether a write of `key` in [`Self::written_in`] had at least `version`. `None` if the record is too short
    /// to tell.
    pub(crate) fn has(&self, key: &[u8], version: u64) -> Option<bool> {
        let digest = sha1_smol::Sha1::from(key).digest().to_string();
        let mut listed = self.recent.iter();
        match listed.any(|entry| entry.0 == &digest[..DIGEST_LENGTH] && entry.1 >= version) {
            true => Some(true),
            false => (version > self.since).then_some(false),
        }
    }
}
