//! Everything that keeps databases from being shards, as a report and as a script.

use std::{collections::BTreeSet, fmt};

use crate::{
    Error, Problem,
    repair::{Kind, Repair, Statement, script_helpers},
};

const SCRIPT_START: &str = "\
-- Written by Annulus. Review it, and run it with `psql -f` as the mover's role or the tables' owner, not through a
-- pooler. It deletes no row. If it stops, repeat the command that wrote it, which writes a script for the rest.
--
-- It may add columns, indexes and ranges of sequences, and make an unlogged table logged. An added column is part of the
-- whole row, as in SELECT *, OLD.*, to_jsonb and a function that returns the table's type. Column grants, logical
-- subscribers and tables that you attach as partitions need it too.
--
-- WARNING: an added column takes over its name. In a statement that uses its table, that name without a table now means
-- the new column, or is ambiguous, where it meant another table's column or a function's parameter. A NATURAL JOIN
-- compares it too. Qualify such names first, or a statement can silently read, update or delete other rows.
--
-- An added unique index is no arbiter of your ON CONFLICT (columns). If two transactions upsert the same new row at
-- once, one of them can fail with a unique violation, and must be retried.
--
-- Afterward, the database may refuse a statement that writes a row with no tenant, or with a parent in another tenant.
-- That includes a statement in a trigger, a child that is inserted before the parent that its tenant comes from, and a
-- parent that is given to another tenant without its children. No tenant is filled in under session_replication_role =
-- replica.
--
-- An added foreign key is checked at the commit, so a transaction that writes to its tables needs SET CONSTRAINTS ALL
-- IMMEDIATE before it alters or truncates them. While the key is immediate, it can refuse a change to a parent before
-- your own key's action has run.
--
-- A fix with any other effect on your statements is not in this script, but left to your decision.
\\set ON_ERROR_STOP on
";
const ONLINE: &str = "Fixes that run under traffic";
const BLOCKING: &str = "Fixes that block writes to their table while they read it";
const DECISIONS: &str = "Problems that need your decision";

/// The unmet requirements of one or more databases. It displays them all, with their fixes.
#[derive(Clone, Debug, Default)]
pub struct Review {
    /// In the order in which they must run.
    pub(crate) repairs: Vec<Repair>,
    /// Each has an instruction as its fix.
    pub(crate) decisions: Vec<Problem>,
    /// What the operator should know before running the script.
    pub(crate) notes: BTreeSet<String>,
}

/// Why databases were not set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// They do not meet the requirements.
    #[error("{0}")]
    Unfit(Review),
    /// Anything else.
    #[error(transparent)]
    Other(Error),
}

impl From<Error> for SetupError {
    fn from(error: Error) -> Self {
        match error {
            Error::Requirements(problems) => {
                let mut review = Review::default();
                review.add(problems);
                Self::Unfit(review)
            }
            other => Self::Other(other),
        }
    }
}

impl From<SetupError> for Error {
    fn from(error: SetupError) -> Self {
        match error {
            SetupError::Unfit(review) => Self::Requirements(review.problems()),
            SetupError::Other(error) => error,
        }
    }
}

impl Review {
    pub(crate) fn add(&mut self, problems: Vec<Problem>) {
        for problem in problems {
            if problem.has_sql() {
                self.repairs.push(Repair {
                    statements: vec![Statement(Kind::Plain, String::new(), problem.fix.clone())],
                    is_additive: false,
                    ..Repair::quick(problem)
                });
            } else {
                self.decisions.push(problem);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.repairs.is_empty() && self.decisions.is_empty()
    }

    /// Every problem. Those with SQL come first, in the order in which to run it.
    pub fn problems(&self) -> Vec<Problem> {
        self.sections()
            .into_iter()
            .flat_map(|section| section.1)
            .collect()
    }

    /// Whether [`Self::script`] leaves a problem open.
    pub fn needs_decisions(&self) -> bool {
        !self.decisions.is_empty()
    }

    /// Whether a fix adds a tenant column.
    pub fn adds_tenant_columns(&self) -> bool {
        self.repairs.iter().any(|repair| repair.adds_tenant_column)
    }

    fn repairs(&self, blocks_writes: bool) -> impl Iterator<Item = &Repair> {
        let repairs = self.repairs.iter();
        repairs.filter(move |repair| repair.blocks_writes == blocks_writes)
    }

    fn sections(&self) -> [(&str, Vec<Problem>); 3] {
        let problems = |blocks| self.repairs(blocks).map(Repair::problem).collect();
        [
            (ONLINE, problems(false)),
            (BLOCKING, problems(true)),
            (DECISIONS, self.decisions.clone()),
        ]
    }

    /// A script for psql that connects to `database` on each server, and runs every fix that is SQL. `None` if there is none.
    pub fn script(&self, database: &str) -> Option<String> {
        let mut script = SCRIPT_START.to_owned();
        for note in &self.notes {
            script += &format!("\n{}", comment(&format!("Note: {note}")));
        }
        if self.needs_decisions() {
            script += &format!("\n-- {DECISIONS}, which this script leaves open:\n");
            for problem in &self.decisions {
                script += &comment(&format!("{}: {}", problem.address, problem.sentence()));
            }
        }
        let (mut connected, mut shared) = (None, Vec::new());
        for (title, blocks_writes) in [(ONLINE, false), (BLOCKING, true)] {
            let mut repairs = Vec::from_iter(self.repairs(blocks_writes));
            repairs.sort_by_key(|repair| &repair.address);
            if !repairs.is_empty() {
                script += &format!("\n-- ==== {title} ====\n");
            }
            for repair in repairs {
                if connected.replace(&repair.address) != Some(&repair.address) {
                    script += &connect(database, &repair.address);
                }
                script += &format!("\n{}", comment(&repair.message));
                for statement in &repair.statements {
                    if statement.0 == Kind::Once {
                        if shared.contains(&(&repair.address, statement)) {
                            continue;
                        }
                        shared.push((&repair.address, statement));
                    }
                    script += &(statement.script_sql() + "\n");
                }
            }
        }
        connected.map(|_| script)
    }
}

/// A line break in a name would end the comment.
fn comment(text: &str) -> String {
    format!("-- {}\n", text.replace(char::is_control, " "))
}

fn connect(database: &str, address: &str) -> String {
    let quoted = |text: &str| format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"));
    let (host, port) = crate::connect::split_address(address).unwrap_or_default();
    let target = format!(
        "dbname={} host={} port={port}",
        quoted(database),
        quoted(host)
    );
    format!(
        "\n\\connect -reuse-previous=on \"{}\"\n{}",
        target.replace('"', "\"\""),
        script_helpers()
    )
}

impl fmt::Display for Review {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.repairs.len() + self.decisions.len();
        write!(f, "found {count} problem(s)")?;
        for (title, problems) in self.sections() {
            if !problems.is_empty() {
                write!(f, "\n\n{title} ({}):", problems.len())?;
            }
            problems
                .iter()
                .try_for_each(|problem| write!(f, "\n{problem}"))?;
        }
        writeln!(f)
    }
}
