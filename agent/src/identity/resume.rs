//! What a node must remember across restarts in order to act without a leader.

use std::collections::BTreeMap;

use annulus_ring::{Epoch, Generation, NodeId, outage::Vouch};
use serde::{Deserialize, Serialize};

/// Stored with the marks. The default permits nothing, so a damaged file, or one that an earlier version
/// wrote, makes the node wait for a leader.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ResumeRecord {
    /// The oldest saved view that the node may use. `None` until a leader has sent a view, and from a
    /// rejection until the next one.
    pub oldest_view: Option<(Generation, Epoch)>,
    /// The restarted peers that this node has let resume since it last had a directive.
    pub vouches: BTreeMap<NodeId, Vouch>,
}
