//! Starts a cluster at the previous feature level, and finalizes it while changes and faults go on.

use std::time::Duration;

use annulus_client::{AdminClient, AdminError};
use annulus_ring::FeatureLevel;

use crate::{run::until, world::World};

/// The names of this module's operations in the coverage statistics.
pub const KINDS: [&str; 1] = ["finalize during changes"];

/// The level at which such a cluster starts.
pub const PREVIOUS_LEVEL: FeatureLevel = FeatureLevel(8);

/// The operator finalizes after this many polls on average, which is about half of the short faults' phase.
pub const MEAN_POLLS: u32 = 50;

/// The liveness deadline for the comparison, once all faults and changes have ended.
const COMPARED_WITHIN: Duration = Duration::from_secs(90);

/// How far an unfinished upgrade has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Upgrade {
    /// The operator has yet to decide to finalize.
    Rolled,
    /// The operator repeats its request, which the leader refuses while a member is away.
    Finalizing,
    /// The members compare their replicas.
    Comparing,
}

impl Upgrade {
    /// Takes the operator's next step. Returns `None` once the ring has compared its replicas.
    ///
    /// # Errors
    /// The request was refused, or had no response.
    pub async fn advance(self, client: &AdminClient) -> Result<Option<Self>, AdminError> {
        if self == Self::Comparing {
            let status = client.upgrade_status().await?;
            let is_done = status.feature_level > PREVIOUS_LEVEL.0 && status.comparisons.is_empty();
            return Ok((!is_done).then_some(self));
        }
        let response = client.finalize_upgrade().await?;
        assert!(response.feature_level > PREVIOUS_LEVEL.0, "{response:?}");
        Ok(Some(Self::Comparing))
    }
}

/// Waits until the upgrade, if the run has one, is finished.
///
/// # Errors
/// The deadline passed.
pub fn finish(world: &mut World<'_>) -> Result<(), String> {
    until(world, COMPARED_WITHIN, "the upgrade", |world| {
        world.shared.with(|state| state.upgrade.is_none())
    })
}
