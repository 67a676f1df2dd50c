//! The result of checking a history.

use std::{collections::BTreeMap, fmt};

/// How many violations of each invariant are listed. Further ones are only counted.
const MAX_LISTED: usize = 10;

/// A violation of an invariant, or a part of the history that was too complex to check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The invariant's name, such as `NO-LOST-WRITE`.
    pub invariant: &'static str,
    /// A description of the conflicting observations.
    pub text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.text)
    }
}

/// The violations found in a history, and how much of it was checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The violations of invariants.
    pub violations: Vec<Finding>,
    /// The parts of the history that were too complex to check.
    pub given_up: Vec<Finding>,
    /// The number of observations checked against each invariant. 0 means that it was not exercised.
    pub judged: BTreeMap<&'static str, usize>,
}

impl Verdict {
    /// Whether the whole history was checked and no invariant was violated.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.violations.is_empty() && self.given_up.is_empty()
    }

    /// Returns the number of observations that were checked against an invariant.
    #[must_use]
    pub fn judged(&self, invariant: &str) -> usize {
        self.judged.get(invariant).copied().unwrap_or_default()
    }

    /// Returns the names of the violated invariants, without duplicates.
    #[must_use]
    pub fn broken(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.violations.iter().map(|it| it.invariant).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (invariant, judged) in &self.judged {
            writeln!(f, "{invariant:<16} {judged:>9} observations")?;
        }
        for violation in &self.violations {
            writeln!(f, "BROKEN {violation}")?;
        }
        for finding in &self.given_up {
            writeln!(f, "GIVEN UP {finding}")?;
        }
        Ok(())
    }
}

/// Adds the results of one invariant's check to a verdict.
#[derive(Debug)]
pub(super) struct Report<'a> {
    invariant: &'static str,
    verdict: &'a mut Verdict,
    violation_count: usize,
}

impl<'a> Report<'a> {
    pub(super) fn of(invariant: &'static str, verdict: &'a mut Verdict) -> Self {
        verdict.judged.insert(invariant, 0);
        Self {
            invariant,
            verdict,
            violation_count: 0,
        }
    }

    /// Counts `more` observations as checked against the invariant.
    pub(super) fn judged(&mut self, more: usize) {
        *self.verdict.judged.entry(self.invariant).or_default() += more;
    }

    /// Records a violation.
    pub(super) fn broken(&mut self, text: String) {
        self.violation_count += 1;
        if self.violation_count <= MAX_LISTED {
            let invariant = self.invariant;
            self.verdict.violations.push(Finding { invariant, text });
        }
    }

    /// Records that a part of the history is too complex to check.
    pub(super) fn gives_up(&mut self, text: String) {
        let invariant = self.invariant;
        self.verdict.given_up.push(Finding { invariant, text });
    }
}

impl Drop for Report<'_> {
    fn drop(&mut self) {
        if let Some(unlisted @ 1..) = self.violation_count.checked_sub(MAX_LISTED) {
            self.verdict.violations.push(Finding {
                invariant: self.invariant,
                text: format!("and {unlisted} more"),
            });
        }
    }
}
