//! Which of small pages, a small Raft log, damaged records, exports, overlapping phases and an upgrade a seed adds to its run.

use annulus_agent::simulated;

use crate::{damage::Damage, incident::Incident, layouts::Layouts, upgrade::Upgrade, world::World};

/// About four records in each slot. They are never overwritten, so no later write hides a loss.
const RECORDS: usize = 64;

/// The optional parts of a run. None of them draws from the generators of the other parts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Extras {
    /// The number of records in a page of a copy or export, if not the default.
    pub page_records: Option<usize>,
    /// The bound on each server's Raft log, if not the default.
    pub max_log_bytes: Option<usize>,
    /// Whether records are damaged on one node's disk.
    pub damages: bool,
    /// Whether a client exports the ring.
    pub exports: bool,
    /// Whether short faults continue while the long one begins.
    pub overlaps_phases: bool,
    /// Whether the cluster starts at the previous feature level, and is finalized during the run.
    pub upgrades: bool,
}

impl Extras {
    /// Chooses a seed's extras. They repeat every 3, 7, 13 or 17 seeds, so they meet every ring and incident.
    #[must_use]
    pub fn of(seed: u64, layouts: Layouts, incident: Incident) -> Self {
        let kind = seed % 7;
        let survives_damage = !layouts.single && !layouts.is_cache() && !incident.loses_data();
        Self {
            page_records: matches!(kind, 1 | 2 | 5).then_some(1 + (seed / 7 % 2) as usize),
            max_log_bytes: seed.is_multiple_of(3).then_some(1_024 << (seed / 3 % 5)),
            damages: matches!(kind, 2..=4) && survives_damage,
            exports: matches!(kind, 1 | 3 | 6) && !layouts.is_cache(),
            overlaps_phases: matches!(seed % 13, 3..7),
            upgrades: matches!(seed % 17, 4..7),
        }
    }

    /// Adds the extras, except the bound on the log, to a cluster that has all its other hosts.
    pub fn install(self, world: &mut World<'_>, seed: u64, layouts: Layouts) {
        if let Some(records) = self.page_records {
            simulated::shrink_pages(records);
        }
        world.shared.with(|state| {
            if self.page_records.is_some() || self.damages || self.exports {
                state.records_wanted = RECORDS;
            }
            state.damage = self.damages.then(|| Damage::new(seed));
            state.upgrade = self.upgrades.then_some(Upgrade::Rolled);
        });
        if self.exports {
            world.add_exporter(layouts);
        }
    }
}
