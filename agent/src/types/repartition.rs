//! A change of the ring's hash, as views and reports describe it.

use annulus_proto::v1;
use annulus_ring::hash::UnknownHash;
use annulus_ring::{Epoch, HashName, SessionId};

/// The running repartition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Repartition {
    pub session: SessionId,
    pub hash: HashName,
    pub seed: u64,
}

impl TryFrom<&v1::Repartition> for Repartition {
    type Error = UnknownHash;

    fn try_from(message: &v1::Repartition) -> Result<Self, UnknownHash> {
        Ok(Self {
            session: SessionId(message.session),
            hash: message.hash.parse()?,
            seed: message.seed,
        })
    }
}

/// The end of the last repartition that completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cutover {
    pub session: SessionId,
    /// The epoch that stopped the ring.
    pub stopped: Epoch,
    /// The first epoch with the new hash.
    pub epoch: Epoch,
}

impl From<v1::Cutover> for Cutover {
    fn from(message: v1::Cutover) -> Self {
        Self {
            session: SessionId(message.session),
            stopped: Epoch(message.stopped_epoch),
            epoch: Epoch(message.epoch),
        }
    }
}
