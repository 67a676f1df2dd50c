//! Recovering a ring after the servers have lost part of its history.
//!
//! ```text
//!   restore, or a node that is ahead --> frozen --> nodes report --> adopt --> paused and held
//! ```
//!
//! Nodes persist a view before they obey it, so no reporting node has acted on an epoch after the newest
//! reported one. Continuing from that epoch is like a change of leader: owners, terms and the transition
//! step stay, and evidence is gathered again. No reporting node has seen an open batch commit, so those
//! are aborted. An absent node may have seen more; it is then refused when it returns.
//!
//! The members of an external ring hold no views, so [`external`] rebuilds it from their stores.

mod assess;
mod entries;
pub mod external;
mod manifest;
mod roster;
mod standing;

use crate::rules::levels::Feature;
use annulus_ring::Generation;

pub use assess::{Assessment, NodeState, assess, newest};
pub use entries::Entries;
pub use manifest::HeldView;
pub use standing::{Standing, ViewId};

pub use crate::model::{Part, Recovery};
use crate::{
    decide::recovery::{MAX_COUNTER, cannot_adopt},
    model::{
        State,
        audit::{Action, SYSTEM, Verdict},
    },
};

impl State {
    /// The start of a new history, with every ring in recovery. `now_ms` is the wall clock, which
    /// orders two restores of one backup.
    #[must_use]
    pub fn restored(mut self, now_ms: u64) -> Self {
        let generations = self.rings.values().map(|ring| ring.generation);
        let used = generations.fold(self.generation_floor, Ord::max);
        let floor = used.next().max(clock_generation(now_ms));
        self.generation_floor = floor;
        self.feature_level = self.feature_level.max(Feature::LoggedRecovery.level());
        for ring in self.rings.values_mut() {
            ring.recovery = Some(Recovery::new(
                "the control plane was restored",
                now_ms,
                floor,
            ));
        }
        let action = Action {
            actor: SYSTEM.to_owned(),
            name: "restore_backup".to_owned(),
            ..Action::default()
        };
        self.record(now_ms, action, Verdict::DONE);
        self
    }
}

fn clock_generation(now_ms: u64) -> Generation {
    Generation(now_ms.min(MAX_COUNTER / 2))
}
