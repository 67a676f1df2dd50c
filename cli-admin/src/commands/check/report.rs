//! Findings and the report that collects them.

use std::{
    cmp::Reverse,
    fmt::Display,
    io::{self, Write},
};

use serde::Serialize;

use crate::output::{
    hints,
    render::{self, Render, Wide},
    views::{ConditionView, Severity},
};

/// The most findings listed per code and ring. One extra finding summarizes the rest.
const LISTED: usize = 10;

/// The outcome of a check or the severity of a finding, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Skipped,
    /// Advice about a healthy cluster. It ranks below `Ok`, so it changes no outcome or exit code.
    Notice,
    Ok,
    Warning,
    Critical,
}

impl From<Severity> for Status {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Notice => Self::Notice,
            Severity::Warning => Self::Warning,
            Severity::Critical => Self::Critical,
        }
    }
}

impl Status {
    fn label(self) -> &'static str {
        match self {
            Self::Skipped => "skipped",
            Self::Notice => "NOTICE",
            Self::Ok => "ok",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
        }
    }
}

#[derive(Clone, Debug, Serialize)]
struct Finding {
    check: &'static str,
    /// A stable identifier for scripts.
    code: String,
    /// The code of the ring's condition that it reports, if there is one.
    condition: Option<String>,
    severity: Status,
    ring: Option<String>,
    server: Option<Wide>,
    message: String,
    remedy: String,
}

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
pub struct Check {
    pub name: &'static str,
    status: Status,
    pub summary: String,
    /// The server ID to attach to subsequently added findings.
    #[serde(skip)]
    pub server: Option<Wide>,
    /// What this check found of each member. The findings name only some.
    #[serde(skip)]
    pub members: Vec<CheckedMember>,
    #[serde(skip)]
    findings: Vec<Finding>,
}

/// A ring's member, as the check of reachability found it.
#[derive(Clone, Debug, Serialize)]
pub struct CheckedMember {
    pub ring: String,
    pub node: String,
    pub reach: Reach,
}

/// Whether a member serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reach {
    Up,
    Maintenance,
    /// The leader does not count it as up.
    Down,
    /// The movers or this host cannot connect to it.
    Unreachable,
    /// An external store that nobody has probed, or that is not activated.
    Unknown,
}

impl Check {
    pub fn new(name: &'static str, summary: impl Display) -> Self {
        Self {
            name,
            status: Status::Ok,
            summary: summary.to_string(),
            server: None,
            members: Vec::new(),
            findings: Vec::new(),
        }
    }

    pub fn skipped(name: &'static str, reason: &str) -> Self {
        Self {
            status: Status::Skipped,
            ..Self::new(name, reason)
        }
    }

    /// Records a finding with the severity `Warning`.
    pub fn warn(
        &mut self,
        code: &'static str,
        ring: Option<&str>,
        message: impl Display,
        remedy: impl Display,
    ) {
        self.add(Status::Warning, code, ring, message, remedy);
    }

    /// Records a finding, with `ring` in place of the placeholder `RING` in the remedy.
    pub fn add(
        &mut self,
        severity: Status,
        code: &str,
        ring: Option<&str>,
        message: impl Display,
        remedy: impl Display,
    ) {
        self.status = self.status.max(severity);
        self.findings.push(Finding {
            check: self.name,
            code: render::printable(code),
            condition: None,
            severity,
            ring: ring.map(str::to_owned),
            server: self.server,
            // Messages quote watcher names and reasons, which must not control a terminal.
            message: render::printable(&message.to_string()),
            remedy: hints::fill(&remedy.to_string(), ring.unwrap_or("RING")),
        });
    }

    /// Marks the last finding as the report of `condition`.
    pub fn attribute(&mut self, condition: &ConditionView) {
        if let Some(last) = self.findings.last_mut() {
            last.condition = Some(condition.code.clone());
        }
    }

    /// Makes this check at least as severe as `other`, which lists a finding that concerns both.
    pub fn raise_to(&mut self, other: &Self) {
        self.status = self.status.max(other.status);
    }

    /// Records a failed call, so that missing data does not pass as healthy.
    pub fn incomplete(&mut self, ring: Option<&str>, error: impl Display) {
        let message = format!("the {} check is incomplete: {error}", self.name);
        let remedy =
            "make sure that every server is upgraded and reachable from this host, then retry";
        self.warn("incomplete", ring, message, remedy);
    }

    #[cfg(test)]
    pub fn codes(&self) -> Vec<String> {
        self.findings
            .iter()
            .map(|finding| finding.code.clone())
            .collect()
    }
}

/// The results of all checks, with the most severe findings first.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The worst outcome of any check.
    pub status: Status,
    checks: Vec<Check>,
    findings: Vec<Finding>,
}

impl Report {
    /// What the checks found of each member.
    pub fn members(&self) -> impl Iterator<Item = &CheckedMember> {
        self.checks.iter().flat_map(|check| &check.members)
    }

    pub(super) fn new(checks: impl Into<Vec<Check>>) -> Self {
        let mut checks = checks.into();
        let mut findings = Vec::new();
        for check in &mut checks {
            let mut all = std::mem::take(&mut check.findings);
            all.sort_by_cached_key(|finding| {
                (
                    finding.ring.clone(),
                    finding.code.clone(),
                    Reverse(finding.severity),
                )
            });
            for group in all.chunk_by(|a, b| a.ring == b.ring && a.code == b.code) {
                findings.extend(group.iter().take(LISTED).cloned());
                findings.extend(group.get(LISTED).map(|next| Finding {
                    message: format!("{} more of this kind", group.len() - LISTED),
                    remedy: "look for a common cause in `annulus status`".to_owned(),
                    server: None,
                    ..next.clone()
                }));
            }
        }
        findings.sort_by_key(|finding| Reverse(finding.severity));
        let status =
            (findings.iter()).fold(Status::Ok, |worst, finding| worst.max(finding.severity));
        Self {
            status,
            checks,
            findings,
        }
    }

    /// Whether a check lacked data, so that the absence of critical findings proves nothing.
    pub(super) fn is_incomplete(&self) -> bool {
        self.findings
            .iter()
            .any(|finding| finding.code == "incomplete")
    }
}

impl Render for Report {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = render::columns(&["CHECK", "STATUS", "SUMMARY"]);
        for check in &self.checks {
            table.add_row([check.name, check.status.label(), &check.summary]);
        }
        render::write_table(out, &table)?;
        for finding in &self.findings {
            write!(out, "\n{} {}", finding.severity.label(), finding.code)?;
            if let Some(ring) = &finding.ring {
                write!(out, " in ring {ring}")?;
            }
            writeln!(out, ": {}\n  remedy: {}", finding.message, finding.remedy)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notice_is_listed_but_leaves_the_cluster_healthy() {
        let mut check = Check::new("test", "");
        check.add(Status::Notice, "a", None, "", "");
        let report = Report::new([check]);
        assert_eq!(report.findings.len(), 1);
        assert_eq!([report.status, report.checks[0].status], [Status::Ok; 2]);
    }

    #[test]
    fn findings_are_bounded_printable_and_sorted_by_severity() {
        let mut check = Check::new("test", "");
        for _ in 0..1_000 {
            check.add(Status::Warning, "a", Some("r"), "", "");
        }
        check.add(
            Status::Critical,
            "b",
            Some("r"),
            "x\ny",
            "`annulus status RING`",
        );
        let Report {
            status, findings, ..
        } = Report::new([check]);
        assert_eq!((status, findings.len()), (Status::Critical, LISTED + 2));
        assert_eq!(findings[0].message, "x y");
        assert_eq!(findings[0].remedy, "`annulus status r`");
        assert_eq!(findings[LISTED + 1].message, "990 more of this kind");
    }
}
