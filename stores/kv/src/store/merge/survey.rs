//! Finds [dead ranges](crate::store::dead), a few rows with each commit.
//!
//! A survey scans forward from a hint until it meets a value. Hints come from readers that had to step over many deleted
//! keys, and from a sample of the deletes, so that a follower has the ranges before it takes over.

use std::ops::{ControlFlow, Range};

use annulus_ring::Position;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::Batch;
use crate::{
    engine::{Result, successor},
    store::{
        catalog::{AreaId, Role},
        dead::{Dead, min_rows},
        handle::View,
        rows,
    },
};

/// The rows that one commit may scan. That keeps up with the deletes of a large commit.
const BUDGET_ROWS: usize = 8_192;
/// What the start of a scan counts.
const SEEK_ROWS: usize = 32;
/// The bytes of values after which a verification stops reading ahead.
const READ_AHEAD_BYTES: usize = 256 << 10;
const MAX_SEEDS: usize = 4_096;

struct Survey {
    view: View,
    /// The rows that are left to scan.
    budget: usize,
}

impl Survey {
    fn scan(
        &mut self,
        range: Range<Bytes>,
        mut visit: impl FnMut(&[u8], Option<&[u8]>) -> bool,
    ) -> Result<()> {
        self.budget = self.budget.saturating_sub(SEEK_ROWS);
        self.view.scan_entries(range, |key, row| {
            self.budget = self.budget.saturating_sub(1);
            match visit(key, row) {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        })
    }
}

impl Batch<'_> {
    /// Asks for a survey around some of the deleted records.
    pub(super) fn sample_delete(&self, id: AreaId, row_key: &[u8], version: Position) {
        // A counter could keep step with a workload, and never hit one of its queues.
        let draw = xxh3_64(&rows::position_bytes(version));
        if draw.is_multiple_of(min_rows().div_ceil(2) as u64) {
            self.shared.dead.hint(id, row_key);
        }
    }

    /// Call it before any change. Returns whether work is left.
    pub fn survey(&mut self) -> Result<bool> {
        let mut hint = self.shared.dead.take_hint();
        if hint.is_none() && self.dead.unverified.is_empty() {
            return Ok(false);
        }
        let mut survey = Survey {
            view: self.shared.engine.view()?,
            budget: BUDGET_ROWS,
        };
        // A failed scan only loses its range. The read that needs those rows reports the failure.
        while let Some((id, key)) = hint {
            drop(self.survey_around(&mut survey, id, key));
            hint = (survey.budget > 0)
                .then(|| self.shared.dead.take_hint())
                .flatten();
        }
        let is_cut_short = survey.budget == 0;
        survey.budget = BUDGET_ROWS;
        while survey.budget > 0
            && let Some(start) = self.dead.unverified.first().cloned()
        {
            if self.verify(&mut survey, &start).is_err() {
                self.dead.remove(&start);
            }
        }
        self.dead.shrink();
        self.shared.dead.publish(&self.dead);
        Ok(is_cut_short || survey.budget == 0)
    }

    /// A scan cannot go backward, so this begins at the range and the seed before `key`.
    fn survey_around(&mut self, survey: &mut Survey, id: AreaId, key: Bytes) -> Result<()> {
        let area = self.catalog.area(id);
        let Some(area) = area.filter(|area| area.role != Role::Dropped && !area.damaged) else {
            return Ok(());
        };
        let records = area.extent.records();
        let range = self.dead.ranges().last_until(&key);
        let range_end = range.map(|(_, dead)| dead.end.clone());
        let seed = self.dead.seeds.range(..=key.clone()).next_back().cloned();
        let seed = seed.filter(|seed| Some(seed) > range_end.as_ref());
        for from in [range_end, seed].into_iter().flatten() {
            if records.contains(&from)
                && key < self.extend(survey, id, from..records.end.clone())?
            {
                return Ok(());
            }
        }
        self.extend(survey, id, key.clone()..records.end)?;
        if self.dead.seeds.len() >= MAX_SEEDS {
            self.dead.seeds.clear();
        }
        self.dead.seeds.insert(key);
        Ok(())
    }

    /// Finds the dead rows at the start of `keys`, and joins them with the ranges that they touch. Returns their end.
    fn extend(&mut self, survey: &mut Survey, id: AreaId, keys: Range<Bytes>) -> Result<Bytes> {
        let (mut found, mut count) = (keys.start.clone()..keys.start, 0);
        let (ranges, mut joined) = (self.dead.ranges().clone(), Vec::new());
        loop {
            while let Some((start, known)) = ranges.last_until(&found.end)
                && found.end <= known.end
                && joined.last() != Some(start)
            {
                found = found.start.min(start.clone())..known.end.clone();
                joined.push(start.clone());
            }
            let next = ranges.first_after(&found.end).map(|(start, _)| start);
            let next = next.filter(|next| **next < keys.end);
            let (mut is_open, most) = (true, count + survey.budget.max(min_rows()));
            let rest = found.end.clone()..next.unwrap_or(&keys.end).clone();
            survey.scan(rest, |key, row| {
                is_open = rows::is_dead(key, row) && count < most;
                if is_open {
                    (found.end, count) = (successor(key), count + 1);
                }
                is_open
            })?;
            if count == most {
                self.shared.dead.hint(id, &found.end);
            }
            match next.filter(|_| is_open) {
                Some(next) => found.end = next.clone(),
                None => break,
            }
        }
        let is_new = match joined.len() {
            0 => count >= min_rows(),
            1 => count > 0,
            _ => true,
        };
        if is_new {
            let parts = joined.iter().filter_map(|start| self.dead.remove(start));
            let dead = Dead {
                end: found.end.clone(),
                rows: parts.fold(count as u64, |rows, part| rows.saturating_add(part.rows)),
                is_stored: true,
            };
            self.dead.insert(found.start, dead);
            self.dead.surveyed_at = self.catalog.summary.commits;
        }
        Ok(found.end)
    }

    /// Removes the range at `start` if it has too few rows. The same scan decides that for the small ones after it.
    fn verify(&mut self, survey: &mut Survey, start: &Bytes) -> Result<()> {
        let (mut keys, mut bytes, mut is_last) = (Vec::new(), 0, true);
        survey.scan(start.clone()..rows::RECORDS.end.into(), |key, row| {
            keys.push(Bytes::copy_from_slice(key));
            bytes += row.map_or(0, <[u8]>::len);
            is_last = keys.len() < 2 * min_rows() && bytes < READ_AHEAD_BYTES;
            is_last
        })?;
        while let Some(next) = self.dead.unverified.first().cloned() {
            let dead = self.dead.ranges().starting_at(&next);
            let dead = dead.expect("only ranges are unverified").clone();
            let inside = &keys[keys.partition_point(|key| *key < next)..];
            let count = inside.partition_point(|key| *key < dead.end);
            let is_seen = count < inside.len() || is_last || next == *start;
            if count < min_rows() && !is_seen {
                break;
            }
            if count >= min_rows() && dead.is_stored && inside[0] == next {
                self.dead.unverified.remove(&next);
                continue;
            }
            self.dead.remove(&next);
            if count >= min_rows() {
                // The start must not keep the name of a key that is gone from the disk.
                let is_stored = true;
                self.dead
                    .insert(inside[0].clone(), Dead { is_stored, ..dead });
            }
        }
        Ok(())
    }
}
