//! What a ring's settings ask of a data node, besides what follows from its snapshot.

use std::time::Duration;

use annulus_proto::v1;
use annulus_ring::RingKind;

/// The settings that a node obeys. Those of a durable ring where the control plane says nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Terms {
    pub kind: RingKind,
    /// Entries are copied into gainers before the switch; of a cache ring they may not be.
    pub copies: bool,
    /// A node that hears nothing from the control plane goes on serving clients.
    pub serves_when_isolated: bool,
    /// Durable: how long a node that hears nothing goes on serving; none: for ever.
    pub safety_window: Option<Duration>,
}

impl Default for Terms {
    fn default() -> Self {
        Self {
            kind: RingKind::Durable,
            copies: true,
            serves_when_isolated: true,
            safety_window: None,
        }
    }
}

impl Terms {
    pub(crate) fn is_cache(self) -> bool {
        self.kind == RingKind::Cache
    }

    /// As a view says; an unknown kind is none that this node could serve rightly.
    pub(crate) fn read(message: Option<&v1::RingTerms>) -> Result<Self, annulus_ring::UnknownKind> {
        let Some(message) = message else {
            return Ok(Self::default());
        };
        Ok(Self {
            kind: message.kind.parse()?,
            copies: message.copies,
            serves_when_isolated: message.serves_when_isolated,
            safety_window: message.safety_window_ms.map(Duration::from_millis),
        })
    }
}
