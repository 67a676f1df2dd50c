//! What a server had received from a slot's former owner when it became the owner itself. A gateway whose write
//! was in flight at that moment reads this to learn whether the write has survived.

use annulus_ring::Slot;

/// For how many epochs the fence keeps a takeover. Gateways read the whole fence at every epoch, so it must not
/// grow for good.
pub(super) const KEPT_EPOCHS: u64 = 12;
/// The length of a key's digest in a record. See `order_write` in `lua/fence.lua`.
const DIGEST_LENGTH: usize = 20;

/// The start of this server's ownership of a slot that it shared with the former owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Takeover {
    /// The first epoch of the ownership term.
    pub term: u64,
    /// The slot's floor until then. From that epoch on, the server's part in the slot did not change.
    pub floor: u64,
}

impl Takeover {
    /// The fence's field for the takeover, and the one to which `lua/install.lua` copies the slot's record.
    pub(crate) fn fields(slot: Slot) -> [String; 2] {
        [format!("t{}", slot.0), format!("vt{}", slot.0)]
    }

    pub(super) fn encode(self, slot: Slot) -> (String, String) {
        let [field, _] = Self::fields(slot);
        (field, format!("{} {}", self.term, self.floor))
    }

    pub(super) fn decode(field: &str, value: &str) -> Option<(Slot, Self)> {
        let slot = Slot(field.strip_prefix('t')?.parse().ok()?);
        Some((slot, Self::parse(value)?))
    }

    pub(crate) fn parse(value: &str) -> Option<Self> {
        let (term, floor) = value.split_once(' ')?;
        Some(Self {
            term: term.parse().ok()?,
            floor: floor.parse().ok()?,
        })
    }
}

/// A slot's record of the writes that its server has received: `EPOCH VERSION [SINCE DIGEST:VERSION ...]`.
#[derive(Debug)]
pub(crate) struct Received<'a> {
    /// The newest epoch among the writes.
    pub epoch: u64,
    /// `recent` has the keys of all writes of that epoch with a higher version.
    since: u64,
    recent: Vec<(&'a str, u64)>,
}

impl<'a> Received<'a> {
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let mut words = text.split(' ');
        let (epoch, last) = (words.next()?, words.next()?);
        let since = words.next().unwrap_or(last);
        let item = |word: &'a str| {
            let (digest, version) = word.split_once(':')?;
            Some((digest, version.parse().ok()?))
        };
        Some(Self {
            epoch: epoch.parse().ok()?,
            since: since.parse().ok()?,
            recent: words.map(item).collect::<Option<_>>()?,
        })
    }

    /// Whether a write of `key` in [`Self::epoch`] had at least `version`. `None` if the record is too short to tell.
    pub(crate) fn has(&self, key: &[u8], version: u64) -> Option<bool> {
        let digest = sha1_smol::Sha1::from(key).digest().to_string();
        let mut listed = self.recent.iter();
        match listed.any(|it| it.0 == &digest[..DIGEST_LENGTH] && it.1 >= version) {
            true => Some(true),
            false => (version > self.since).then_some(false),
        }
    }
}
