//! Orders tables by their foreign keys, so that a dump from any moment of a copy or a deletion restores.

use std::collections::BTreeSet;

use super::session::Session;
use crate::{Error, TablesFile, catalog};

const PARENTS: &str = include_str!("../../sql/catalog/parents.sql");

/// Tables that can be erased once those of the earlier steps are empty.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Table(usize),
    /// Their rows can point to each other, so they go in one transaction.
    Cycle(Vec<usize>),
}

/// Puts children first, because a dump that has a row without its parent cannot be restored.
/// `keys` has the position of each foreign key's child and parent.
fn erasure_order(tables: usize, keys: &[(usize, usize)]) -> Vec<Step> {
    let ancestors = Vec::from_iter((0..tables).map(|table| {
        let (mut found, mut pending) = (BTreeSet::new(), vec![table]);
        while let Some(next) = pending.pop() {
            let parents = keys.iter().filter(|(child, _)| *child == next);
            pending.extend(
                parents
                    .map(|(_, parent)| *parent)
                    .filter(|parent| found.insert(*parent)),
            );
        }
        found
    }));
    let mut order = Vec::from_iter(0..tables);
    order.sort_by_key(|table| {
        tables
            - ancestors[*table]
                .iter()
                .filter(|ancestor| *ancestor != table)
                .count()
    });
    let steps = order.into_iter().filter_map(|table| {
        let cycle = ancestors[table].iter().copied();
        let cycle = Vec::from_iter(cycle.filter(|other| ancestors[*other].contains(&table)));
        match cycle.first() {
            None => Some(Step::Table(table)),
            Some(first) => (*first == table).then_some(Step::Cycle(cycle)),
        }
    });
    steps.collect()
}

impl Step {
    pub fn tables(&self) -> &[usize] {
        match self {
            Self::Table(at) => std::slice::from_ref(at),
            Self::Cycle(tables) => tables,
        }
    }
}

impl Session {
    /// The listed tables, children first.
    pub async fn erasure_order(&self, config: &TablesFile) -> Result<Vec<Step>, Error> {
        let keys = catalog::query(&self.connection, config, PARENTS).await?;
        let keys = keys
            .iter()
            .map(|row| (row.get::<_, i32>(0) as usize, row.get::<_, i32>(1) as usize));
        Ok(erasure_order(config.tables.len(), &Vec::from_iter(keys)))
    }
}

#[cfg(test)]
mod tests {
    use super::{Step::*, *};

    #[test]
    fn children_are_erased_first_and_a_cycle_at_once() {
        let keys = [(1, 0), (2, 1), (1, 2), (3, 2), (4, 3), (4, 4), (5, 0)];
        assert_eq!(
            erasure_order(6, &keys),
            [
                Cycle(vec![4]),
                Table(3),
                Cycle(vec![1, 2]),
                Table(5),
                Table(0)
            ]
        );
    }
}
