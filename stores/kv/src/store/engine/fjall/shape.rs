//! Sizes memtables, tables and levels so that every merge fits on the disk, and paces the writers while
//! merges are behind.

use std::time::Duration;

use fjall::{AbstractTree, Keyspace, compaction::Leveled};

use super::room::Room;

/// Level 0 is merged into the next level at this many tables, and that level is as large.
pub(super) const L0_TABLES: u8 = 12;
/// Writers slow down from this many runs in level 0.
const SLOW_L0_RUNS: usize = 18;
/// Flushes stop at this many. At 30, fjall itself would block all writes.
pub(super) const MAX_L0_RUNS: usize = 28;
/// The spare space holds this many memtables: level 0, the next level, the output of their merge, and the
/// writes meanwhile.
const UNITS_PER_DISK: u64 = 96;
const MIN_UNIT_BYTES: u64 = 1 << 20;
/// Writers slow down when the next merge of level 0 would leave fewer memtables' worth of space.
const SLOW_UNITS: u64 = 16;
/// Tables grow with the data, so that there are about this many at most. Each is opened at startup, and
/// lsm-tree's time to choose a merge is cubic in their number.
const MAX_TABLES: u64 = 4_096;
const LEVEL_RATIO: f64 = 10.0;
/// The rate of writes at half of the full pressure.
const PACED_BYTES_PER_SECOND: f64 = 32e6;
const MAX_PRESSURE: f64 = 0.99;
/// Below the second after which a commit counts as stalled.
const MAX_DELAY: Duration = Duration::from_millis(800);

/// The sizes of a tree's levels.
#[derive(Clone, Debug, Default)]
pub(super) struct Shape {
    pub l0_runs: usize,
    l0_tables: usize,
    l0_bytes: u64,
    /// The bytes of each level, from the first one below level 0 that has any.
    levels: Vec<u64>,
    pub largest_table: u64,
}

impl Shape {
    pub fn of(rows: &Keyspace) -> Self {
        let version = rows.tree.current_version();
        let levels = version.iter_levels().skip(1);
        let sizes = version.iter_tables().map(|table| table.metadata.file_size);
        Self {
            l0_runs: version.l0().run_count(),
            l0_tables: version.l0().table_count(),
            l0_bytes: version.l0().size(),
            levels: (levels.skip_while(|level| level.is_empty()))
                .map(|level| level.size())
                .collect(),
            largest_table: sizes.max().unwrap_or(0),
        }
    }

    pub fn bytes(&self) -> u64 {
        self.l0_bytes + self.levels.iter().sum::<u64>()
    }

    fn last_bytes(&self) -> u64 {
        self.levels.last().copied().unwrap_or(0)
    }

    /// The size of a memtable: `most`, or less if the disk has little room beside the last level.
    pub fn unit(&self, available: u64, most: u64) -> u64 {
        let spare = available + self.bytes() - self.last_bytes();
        (spare / UNITS_PER_DISK).clamp(MIN_UNIT_BYTES, most)
    }

    /// The space that records must leave for deleting them. Tombstones take space before a purge returns any,
    /// and level 0 must be merged meanwhile.
    pub fn room_for_tombstones(&self) -> u64 {
        let for_merge = 3 * u64::from(L0_TABLES) * MIN_UNIT_BYTES;
        (self.bytes() / 32).max(for_merge).min(self.bytes() / 4)
    }

    pub fn table_bytes(&self, unit: u64) -> u64 {
        (self.bytes() / MAX_TABLES).max(unit)
    }

    /// Sizes the levels from the last one's actual size. With fixed sizes, the next to last could double
    /// the disk use.
    pub fn strategy(&self, unit: u64) -> Leveled {
        let table_bytes = self.table_bytes(unit);
        let growth = self.last_bytes() as f64 / (table_bytes * u64::from(L0_TABLES)) as f64;
        Leveled::default()
            .with_l0_threshold(L0_TABLES)
            .with_table_target_size(table_bytes)
            .with_level_ratio_policy(ratios(growth, self.levels.len()))
    }

    /// A strategy that merges level 0, if that is due. The usual one may insist on a level that it finds no
    /// merge for.
    pub fn l0_strategy(&self, unit: u64) -> Option<Leveled> {
        let first = self.levels.first().copied().unwrap_or(0);
        (self.l0_tables >= L0_TABLES.into()).then(|| {
            Leveled::default()
                .with_l0_threshold(L0_TABLES)
                .with_table_target_size(
                    self.table_bytes(unit).max(first / u64::from(L0_TABLES) + 1),
                )
                .with_level_ratio_policy(vec![1e6])
        })
    }

    /// How close the tree is to refusing writes, from 0 to 1. `room` must not count a merge's unfinished
    /// output. A lack of space counts only while the compactor `is_working` on it.
    pub fn pressure(&self, room: Room, unit: u64, is_working: bool) -> f64 {
        let runs = self.l0_runs.saturating_sub(SLOW_L0_RUNS) as f64;
        let of_runs = runs / (MAX_L0_RUNS - SLOW_L0_RUNS) as f64;
        // A first level that is too large for level 0 gets a new one above it.
        let first = self.levels.first().copied().unwrap_or(0);
        let first = first.min(3 * u64::from(L0_TABLES) * self.table_bytes(unit));
        let left = (room.available).saturating_sub(room.for_merges() + self.l0_bytes + first);
        let of_space = 1.0 - left as f64 / (SLOW_UNITS * unit) as f64;
        of_runs.max(if is_working { of_space } else { 0.0 })
    }
}

/// How many times larger each level is than the one before, if the last is `growth` times as large as the
/// first should be, and there are `levels` now.
fn ratios(growth: f64, levels: usize) -> Vec<f32> {
    let before_last = (growth / LEVEL_RATIO).max(1.0);
    let wanted = match before_last < 2.0 {
        true => 0,
        false => before_last.log(LEVEL_RATIO).ceil() as usize,
    };
    let steps = wanted.max(levels.saturating_sub(2));
    let mut ratios = vec![before_last.powf((steps as f64).recip()) as f32; steps];
    // lsm-tree adds a level when the last one exceeds its size too.
    ratios.push(2.5 * LEVEL_RATIO as f32);
    ratios
}

/// The pause after a commit of `bytes`. It grows smoothly, so that the writers settle at the merges' speed.
pub(super) fn delay(pressure: f64, bytes: usize) -> Duration {
    let pressure = pressure.clamp(0.0, MAX_PRESSURE);
    let seconds = bytes as f64 / PACED_BYTES_PER_SECOND * pressure / (1.0 - pressure);
    Duration::from_secs_f64(seconds).min(MAX_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    #[test]
    fn the_levels_above_the_last_stay_a_small_part_of_the_data() {
        for growth in [20.0, 35.0, 120.0, 3_000.0] {
            for levels in 1..=6 {
                let ratios = ratios(growth, levels);
                let (last, upper) = ratios.split_last().unwrap();
                let next_to_last = f64::from(upper.iter().product::<f32>());
                assert!(next_to_last <= growth / 9.9, "{growth}, {ratios:?}");
                assert!(next_to_last * f64::from(*last) > growth);
                assert!(upper.iter().all(|ratio| *ratio <= 10.0));
            }
        }
    }

    #[test]
    fn writers_slow_down_before_a_merge_lacks_space_but_not_on_a_large_disk() {
        let shape = |l0_runs: u64| Shape {
            l0_runs: l0_runs as usize,
            l0_tables: l0_runs as usize,
            l0_bytes: l0_runs * 2 * MB,
            levels: vec![24 * MB, 250 * MB],
            largest_table: 2 * MB,
        };
        let pressure = |l0_runs, available| {
            let room = Room {
                available,
                floor: 12 * MB,
                largest_table: 2 * MB,
            };
            shape(l0_runs).pressure(room, 2 * MB, true)
        };
        assert_eq!(shape(12).unit(144 * MB, 16 * MB), 2 * MB);
        assert_eq!(shape(12).unit(9_000 * MB, 16 * MB), 16 * MB);
        assert_eq!(delay(pressure(12, 144 * MB), 1 << 20), Duration::ZERO);
        assert_eq!(delay(pressure(18, 9_000 * MB), 1 << 20), Duration::ZERO);
        assert!(pressure(12, 90 * MB) < pressure(12, 70 * MB));
        assert!(pressure(20, 9_000 * MB) > 0.0);
        assert_eq!(delay(pressure(12, 60 * MB), 1 << 20), MAX_DELAY);
    }
}
