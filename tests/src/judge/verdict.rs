//! The result of checking a history.

use std::{collections::BTreeMap, fmt};

/// How many violations of each invariant are listed. Further ones are only counted.
const MAX_LISTED: usize = 10;

/// A violation of an invariant, or a part of the history that was too complex to check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The invariant's name, such as `NO-LOST-WRITE`.
    pub promise: &'static str,
    /// A description of the conflicting observations.
    pub text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.promise, self.text)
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
    pub fn judged(&self, promise: &str) -> usize {
        self.judged.get(promise).copied().unwrap_or_default()
    }

    /// Returns the names of the violated invariants, without duplicates.
    #[must_use]
    pub fn broken(&self) -> Vec<&'static str> {
        let mut names: Vec<_> = self.violations.iter().map(|it| it.promise).collect();
        names.sort_unstable();
        names.dedup();
        names
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (promise, judged) in &self.judged {
            writeln!(f, "{promise:<16} {judged:>9} observations")?;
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
    promise: &'static str,
    verdict: &'a mut Verdict,
    told: usize,
}

impl<'a> Report<'a> {
    pub(super) fn of(promise: &'static str, verdict: &'a mut Verdict) -> Self {
        verdict.judged.insert(promise, 0);
        Self {
            promise,
            verdict,
            told: 0,
        }
    }

    /// Counts `more` observations as checked against the invariant.
    pub(super) fn judged(&mut self, more: usize) {
        *self.verdict.judged.entry(self.promise).or_default() += more;
    }

    /// Records a violation.
    pub(super) fn broken(&mut self, text: String) {
        self.told += 1;
        if self.told <= MAX_LISTED {
            let promise = self.promise;
            self.verdict.violations.push(Finding { promise, text });
        }
    }

    /// Records that a part of the history is too complex to check.
    pub(super) fn gives_up(&mut self, text: String) {
        let promise = self.promise;
        self.verdict.given_up.push(Finding { promise, text });
    }
}

impl Drop for Report<'_> {
    fn drop(&mut self) {
        if let Some(untold @ 1..) = self.told.checked_sub(MAX_LISTED) {
            self.verdict.violations.push(Finding {
                promise: self.promise,
                text: format!("and {untold} more"),
            });
        }
    }
}
