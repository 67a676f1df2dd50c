//! `annulus audit`: list the audit trail.

use std::{
    io::{self, Write},
    time::{Duration, UNIX_EPOCH},
};

use annulus_client::security::Identity;
use annulus_proto::v1;
use annulus_ring::RingName;
use clap::Args;
use serde::Serialize;

use crate::{
    admin::read_mode,
    exit::Result,
    input::{Global, values},
    output::{
        render::{self, Render, Wide},
        tls::{date, time},
    },
};

/// `annulus audit`.
#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Show only this ring [default: all rings and the cluster]
    ring: Option<RingName>,
    /// Show only this caller: ROLE/NAME, anonymous or system
    #[arg(long, value_name = "IDENTITY", value_parser = parse_actor)]
    actor: Option<String>,
    /// Show only records newer than this, such as 2h
    #[arg(long, value_name = "DURATION", value_parser = values::parse_duration)]
    since: Option<Duration>,
    /// Show at most this many of the newest records
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = values::from_one::<u32>)]
    limit: u32,
    /// Read the contacted server's local state, which may be stale
    #[arg(long)]
    local: bool,
}

fn parse_actor(text: &str) -> std::result::Result<String, annulus_client::security::Error> {
    match text {
        "anonymous" | "system" => Ok(text.to_owned()),
        _ => Ok(text.parse::<Identity>()?.to_string()),
    }
}

/// Runs `annulus audit`.
pub async fn run(global: &Global, args: &AuditArgs) -> Result {
    let admin = global.admin()?;
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut request = v1::ListAuditRequest {
        ring: args
            .ring
            .as_ref()
            .map_or(String::new(), |ring| ring.to_string()),
        mode: read_mode(args.local).into(),
        actor: args.actor.clone().unwrap_or_default(),
        since_ms: args
            .since
            .map_or(0, |age| values::millis(now.saturating_sub(age))),
        before_id: 0,
        limit: args.limit,
    };
    let mut records = Vec::new();
    let more = loop {
        let page = admin.list_audit(request.clone()).await?;
        request.before_id = page.records.first().map_or(0, |record| record.id);
        request.limit = request.limit.saturating_sub(page.records.len() as u32);
        records.splice(..0, page.records.into_iter().map(Record::from));
        if !page.more || request.limit == 0 || request.before_id == 0 {
            break page.more;
        }
    };
    render::print(global.output, &Trail { records, more })
}

#[derive(Serialize)]
struct Trail {
    records: Vec<Record>,
    more: bool,
}

/// One record of the audit trail.
#[derive(Serialize)]
pub struct Record {
    id: Wide,
    time: String,
    time_ms: Wide,
    actor: String,
    action: String,
    ring: Option<String>,
    details: String,
    reason: Option<String>,
    outcome: String,
    error_name: Option<String>,
    error: Option<String>,
    generation: Option<Wide>,
    epoch: Option<Wide>,
    change: Option<Wide>,
    plan: Option<Wide>,
}

impl From<v1::AuditRecord> for Record {
    fn from(record: v1::AuditRecord) -> Self {
        let text = |text: String| (!text.is_empty()).then_some(text);
        let number = |number| (number != 0).then_some(Wide(number));
        Self {
            id: record.id.into(),
            time: date(time(record.time_ms.into())),
            time_ms: record.time_ms.into(),
            actor: record.actor,
            action: record.action,
            ring: text(record.ring),
            details: record.details,
            reason: text(record.reason),
            outcome: record.outcome,
            error_name: text(record.error_name),
            error: text(record.error),
            generation: (record.epoch != 0).then_some(Wide(record.generation)),
            epoch: number(record.epoch),
            change: number(record.change_id),
            plan: number(record.plan_id),
        }
    }
}

impl Record {
    fn result(&self) -> String {
        let outcome = &self.outcome;
        match (&self.error_name, self.change, self.plan) {
            (Some(name), ..) => format!("{outcome} ({name})"),
            (_, Some(change), _) => format!("{outcome} (change {change})"),
            (.., Some(plan)) => format!("{outcome} (plan {plan})"),
            _ => outcome.clone(),
        }
    }
}

impl Render for Trail {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.records.is_empty() {
            return writeln!(out, "no matching audit records");
        }
        let mut table = render::columns(&[
            "TIME", "ACTOR", "RING", "EPOCH", "ACTION", "OUTCOME", "REASON", "DETAILS",
        ]);
        for record in &self.records {
            table.add_row([
                record.time.as_str(),
                &record.actor,
                record.ring.as_deref().unwrap_or("-"),
                &render::or_dash(record.epoch),
                &record.action,
                &record.result(),
                record.reason.as_deref().unwrap_or("-"),
                &record.details,
            ]);
        }
        render::write_table(out, &table)?;
        if self.more {
            writeln!(out, "older records are not shown; raise --limit")?;
        }
        Ok(())
    }
}
