//! Checks that no member's sequence will issue a value that another member has issued, or will.

use std::{cmp::Reverse, collections::BTreeMap};

use futures::future::try_join_all;
use tokio::sync::Mutex;
use tokio_postgres::Row;

use super::{progression::Progression, unquoted, unreadable};
use crate::{
    Connection, Error, Problem, TablesFile, catalog,
    error::At as _,
    quote::{dollar_quoted, literal},
};

const SEQUENCES: &str = concat!(
    include_str!("../../sql/catalog/filled.sql"),
    include_str!("../../sql/catalog/sequences.sql")
);

/// The values that a scan did not find in a column. A scan may read the whole table, and its result holds
/// while the sequences stay disjoint, so a process does not repeat it for each task.
static ABSENT: Mutex<BTreeMap<Scan, Progression>> = Mutex::const_new(BTreeMap::new());

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Scan {
    issuer: String,
    holder: String,
    table_oid: u32,
    column: String,
}

/// The sequence behind one column on one member. The names are quoted.
struct Sequence<'a> {
    member: &'a Connection,
    name: String,
    table: String,
    table_oid: u32,
    column: String,
    is_integer: bool,
    is_used: bool,
    future: Progression,
}

/// Adds what is wrong with single sequences to `problems`, and returns the problems between members.
pub(super) async fn check(
    config: &TablesFile,
    members: &[&Connection],
    problems: &mut Vec<Problem>,
) -> Result<Vec<Problem>, Error> {
    let mut found = Vec::new();
    let mut by_column = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        // Columns that share a sequence must see one position, or their fixes would disagree.
        let mut positions = BTreeMap::new();
        let rows = catalog::query(member, config, SEQUENCES).await?;
        let readable = rows.iter().filter(|row| row.get("is_readable"));
        let reads = Vec::from_iter(readable.map(|row| Position::read(member, row.get("name"))));
        let mut currents = try_join_all(reads).await?.into_iter();
        for row in rows {
            let name: String = row.get("name");
            if !row.get::<_, bool>("is_readable") {
                found.push(unreadable(config, member, &name));
                continue;
            }
            if row.get("seqcycle") {
                let message = format!("sequence {name} cycles, so it can issue a value twice");
                let fix = format!("ALTER SEQUENCE {name} NO CYCLE;");
                found.push(Problem::new(member, message, fix).with_side_effect(
                    "list its column under `allow_overlap` if its values may repeat. \
                     Without CYCLE, inserts fail once the sequence reaches its end",
                ));
            }
            let current = currents.next().expect("one for each readable sequence");
            let sequence = Sequence::new(member, &row, *positions.entry(name).or_insert(current));
            by_column
                .entry((unquoted(&sequence.table), unquoted(&sequence.column)))
                .or_default()
                .push(sequence);
        }
    }
    // Requests that are polled together share their round trips.
    let checks = Vec::from_iter(
        by_column
            .values_mut()
            .map(|sequences| check_column(sequences)),
    );
    problems.extend(distinct(found));
    Ok(distinct(try_join_all(checks).await?.concat()))
}

fn distinct(problems: Vec<Problem>) -> Vec<Problem> {
    let mut kept = Vec::new();
    for problem in problems {
        if !kept.contains(&problem) {
            kept.push(problem);
        }
    }
    kept
}

async fn check_column(sequences: &mut [Sequence<'_>]) -> Result<Vec<Problem>, Error> {
    let mut problems = Vec::new();
    // An established member keeps its values: its sequence is in use, or was narrowed before.
    sequences.sort_by_key(|sequence| (!sequence.is_used, sequence.future.room()));
    let (mut kept, mut overlapping) = (Vec::<&Sequence>::new(), Vec::new());
    for sequence in &*sequences {
        match kept
            .iter()
            .find(|other| other.is_peer_of(sequence) && other.future.overlaps(sequence.future))
        {
            Some(other) => overlapping.push((sequence, other.member.address())),
            None => kept.push(sequence),
        }
    }
    if !overlapping.is_empty()
        && let Some(donor) = kept
            .iter()
            .min_by_key(|sequence| Reverse(sequence.future.room()))
    {
        donor.share_with(&overlapping, &mut problems);
    }
    for issuer in kept {
        for holder in &*sequences {
            if holder.is_integer && holder.is_peer_of(issuer) {
                problems.extend(issuer.check_rows_of(holder).await?);
            }
        }
    }
    if !overlapping.is_empty() {
        // An overlapping sequence can issue values that a scan found absent.
        ABSENT.lock().await.clear();
    }
    Ok(problems)
}

/// A fix that runs twice must neither rewind a sequence, nor take back values that another member has got since.
fn alter_if(sequence: &str, condition: &str, change: &str) -> String {
    let code = format!(
        "BEGIN IF (SELECT {condition} FROM pg_sequence WHERE seqrelid = {}::regclass) THEN ALTER SEQUENCE {sequence} {change}; END IF; END",
        literal(sequence)
    );
    format!("DO {};", dollar_quoted(&code))
}

#[derive(Clone, Copy)]
struct Position {
    last_value: i64,
    is_called: bool,
}

impl Position {
    async fn read(member: &Connection, sequence: &str) -> Result<Self, Error> {
        let sql = format!("SELECT last_value, is_called FROM {sequence}");
        let row = member
            .query_typed_one(&sql, &[])
            .await
            .at(member.address())?;
        Ok(Self {
            last_value: row.get(0),
            is_called: row.get(1),
        })
    }

    fn next(self, step: i128) -> i128 {
        i128::from(self.last_value) + if self.is_called { step } else { 0 }
    }
}

impl<'a> Sequence<'a> {
    fn new(member: &'a Connection, row: &Row, position: Position) -> Self {
        let number = |name: &str| i128::from(row.get::<_, i64>(name));
        let step = number("seqincrement");
        // A column can be narrower than its sequence.
        let largest = i128::from(row.get::<_, Option<i64>>("largest").unwrap_or(i64::MAX));
        let end = number(if step > 0 { "seqmax" } else { "seqmin" }).clamp(-largest - 1, largest);
        Self {
            member,
            name: row.get("name"),
            table: row.get("table"),
            table_oid: row.get("table_oid"),
            column: row.get("column"),
            is_integer: row.get("is_integer"),
            is_used: position.is_called,
            future: Progression {
                next: position.next(step),
                step,
                end,
            },
        }
    }

    fn is_peer_of(&self, other: &Sequence<'_>) -> bool {
        self.member.address() != other.member.address()
    }

    /// Proposes to give parts of this sequence's remaining values to the overlapping ones. Members outside
    /// this check do not use those values either, and this sequence needs no restart under traffic.
    fn share_with(&self, overlapping: &[(&Sequence<'_>, &str)], problems: &mut Vec<Problem>) {
        let name = &self.name;
        let Some(parts) = self.future.split(overlapping.len() + 1) else {
            let message = format!(
                "sequence {name} overlaps between members, and has too few values left to share"
            );
            problems.push(Problem::new(
                self.member,
                message,
                "give it a separate range on each member, and a wider type if necessary",
            ));
            return;
        };
        let (limit, is_wider, start) = if self.future.step > 0 {
            ("MAXVALUE", "seqmax >", "seqmin")
        } else {
            ("MINVALUE", "seqmin <", "seqmax")
        };
        let end = parts[0].end;
        problems.push(Problem::new(
            self.member,
            format!("sequence {name} must give up part of its range to end an overlap"),
            alter_if(
                name,
                &format!("{is_wider} {end}"),
                &format!("{limit} {end}"),
            ),
        ));
        for ((sequence, other), part) in overlapping.iter().zip(&parts[1..]) {
            let (name, (low, high)) = (&sequence.name, part.bounds());
            let Progression { next, step, .. } = part;
            problems.push(Problem::new(
                sequence.member,
                format!("sequence {name} overlaps with the one on {other}"),
                alter_if(
                    name,
                    &format!("(seqstart, {start}, seqincrement) <> ({next}, {next}, {step})"),
                    &format!(
                        "INCREMENT {step} MINVALUE {low} MAXVALUE {high} START {next} RESTART"
                    ),
                ),
            ));
        }
    }

    /// Looks in another member's rows for a value that this sequence has yet to issue.
    async fn check_rows_of(&self, holder: &Sequence<'_>) -> Result<Option<Problem>, Error> {
        let (name, table, column) = (&self.name, &holder.table, &holder.column);
        let address = holder.member.address();
        let scan = Scan {
            issuer: self.member.address().to_owned(),
            holder: address.to_owned(),
            table_oid: holder.table_oid,
            column: column.clone(),
        };
        if ABSENT
            .lock()
            .await
            .get(&scan)
            .is_some_and(|absent| absent.includes(self.future))
        {
            return Ok(None);
        }
        let Progression { next, step, .. } = self.future;
        let (low, high) = self.future.bounds();
        let furthest = if step > 0 { "max" } else { "min" };
        let sql = format!(
            "SELECT {furthest}({column})::bigint FROM {table}
             WHERE {column} BETWEEN {low} AND {high} AND ({column}::numeric - ({next})) % ({step}) = 0"
        );
        let held: Option<i64> = holder
            .member
            .query_typed_one(&sql, &[])
            .await
            .at(address)?
            .get(0);
        let Some(held) = held else {
            ABSENT.lock().await.insert(scan, self.future);
            return Ok(None);
        };
        // The value may have been issued here, and copied there, since this check began.
        let next = Position::read(self.member, name).await?.next(step);
        let future = Progression {
            next,
            ..self.future
        };
        let comparison = if step > 0 { "<=" } else { ">=" };
        Ok(future.contains(held.into()).then(|| {
            Problem::new(
                self.member,
                format!("sequence {name} will issue {held}, which {table}.{column} already holds on {address}"),
                format!("SELECT setval({}, {held}) FROM {name} WHERE last_value {comparison} {held};", literal(name)),
            )
        }))
    }
}
