//! The rules by which a fence admits a request. `lua/fence.lua` has the same ones.

use annulus_ring::Snapshot;

use super::state::Open;
use crate::session::Identity;

/// Why a fence does not admit a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    Stale,
    Unready,
    /// The server holds no slot list for this node, so the connection may lead to the wrong server.
    Unfenced,
}

/// The fence's `head` field.
#[derive(Debug)]
pub(crate) struct Head {
    identity: Identity,
    addressee: String,
    generation: u64,
    pub epoch: u64,
    down: bool,
    converting: bool,
}

impl Head {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let words = Vec::from_iter(text.split(' '));
        let [run, replid, _, _, _, generation, epoch, down, converting] = words[..] else {
            return None;
        };
        Some(Self {
            identity: Identity {
                run: run.to_owned(),
                replid: replid.to_owned(),
            },
            addressee: words[2..5].join(" "),
            generation: generation.parse().ok()?,
            epoch: epoch.parse().ok()?,
            down: down == "1",
            converting: converting == "1",
        })
    }

    /// Whether the fence was written to this server in its current role, and for the node `addressee`.
    pub(crate) fn belongs_to(&self, identity: &Identity, addressee: Option<&str>) -> bool {
        self.identity == *identity && addressee.is_none_or(|wanted| wanted == self.addressee)
    }

    /// Checks that the fence and `snapshot` number their epochs and slots alike.
    pub(crate) fn check(&self, snapshot: &Snapshot) -> Result<(), Refusal> {
        if snapshot.generation.0 < self.generation {
            return Err(Refusal::Stale);
        }
        if snapshot.generation.0 > self.generation || self.converting {
            return Err(Refusal::Unready);
        }
        Ok(())
    }

    /// Checks a request of `epoch` for one slot. `down` is whether that epoch marks the node as down.
    pub(crate) fn check_slot(
        &self,
        open: Option<Open>,
        epoch: u64,
        down: bool,
    ) -> Result<Open, Refusal> {
        // Writers skip a replica that is down, and its agent may not know that yet.
        let suspect = epoch > self.epoch && (self.down || down);
        match open {
            None if epoch < self.epoch => Err(Refusal::Stale),
            None => Err(Refusal::Unready),
            Some(open) if epoch < open.floor => Err(Refusal::Stale),
            Some(open) if open.shared && suspect => Err(Refusal::Unready),
            Some(open) => Ok(open),
        }
    }
}
