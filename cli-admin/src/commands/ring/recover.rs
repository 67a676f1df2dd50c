//! `annulus ring recover`.

mod external;

use std::io::{self, Write};

use annulus_client::AdminClient;
use annulus_mover::Task;
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use clap::{ArgGroup, Args};
use serde::Serialize;

pub use self::external::survey_task;
use super::{print_done, snapshots::EpochView};
use crate::{
    exit::Result,
    input::{Global, values::trimmed},
    output::render::{self, Render, Wide},
};

/// `annulus ring recover`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("ending").multiple(true)))]
pub struct RecoverArgs {
    /// Ring name
    pub ring: RingName,
    /// Adopt the newest layout and end recovery; the ring is then paused and on hold
    #[arg(long, group = "ending")]
    pub adopt: bool,
    /// Proceed without these members, confirming that they are stopped
    #[arg(long, requires = "ending", value_name = "NODE,..", value_delimiter = ',', value_parser = trimmed::<NodeId>)]
    pub absent: Vec<NodeId>,
    /// Adopt even if that empties the ring's Redis servers or embedded caches
    #[arg(long, requires = "adopt")]
    pub accept: bool,
    #[command(flatten)]
    external: external::ExternalArgs,
}

impl RecoverArgs {
    fn request(&self, admin: &AdminClient) -> v1::AdoptRingRequest {
        v1::AdoptRingRequest {
            request_id: admin.request_id(),
            ring: self.ring.to_string(),
            absent: self.absent.iter().map(ToString::to_string).collect(),
            accept: self.accept,
            ..Default::default()
        }
    }
}

pub(super) async fn run(global: &Global, admin: &AdminClient, args: RecoverArgs) -> Result {
    if args.external.surveys.is_some() || args.external.no_mover {
        return external::end(global, admin, &args).await;
    }
    if args.external.begin {
        let request = v1::BeginRecoveryRequest {
            request_id: admin.request_id(),
            ring: args.ring.to_string(),
            generation: args.external.generation.unwrap_or(0),
        };
        admin.begin_recovery(request).await?;
    }
    if !args.adopt {
        let mut status = admin.recovery(&args.ring).await?;
        let survey = status.survey.take().map(external::decode).transpose()?;
        return render::print(
            global.output,
            &RecoveryView {
                survey,
                ..status.into()
            },
        );
    }
    let adopted = admin.adopt_ring(args.request(admin)).await?;
    print_done(global, &args.ring, "recovered", &adopted)
}

/// The printed form of [`v1::RecoveryStatus`].
#[derive(Serialize)]
struct RecoveryView {
    ring: String,
    reason: Option<String>,
    servers: Option<EpochView>,
    newest: Option<EpochView>,
    source: Option<String>,
    reported: Vec<Report>,
    absent: Vec<String>,
    differences: Vec<String>,
    entries: Option<String>,
    purges: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    survey: Option<Task>,
}

#[derive(Serialize)]
struct Report {
    node: String,
    incarnation: Wide,
    generation: Wide,
    epoch: Wide,
    member: bool,
}

impl From<v1::RecoveryStatus> for RecoveryView {
    fn from(status: v1::RecoveryStatus) -> Self {
        let reported = status.reported.into_iter().map(|node| Report {
            node: node.node_id,
            incarnation: node.incarnation.into(),
            generation: node.generation.into(),
            epoch: node.epoch.into(),
            member: node.member,
        });
        Self {
            ring: status.ring,
            reason: status.reason,
            servers: status.servers.map(EpochView::from),
            newest: status.newest.map(EpochView::from),
            source: status.source,
            reported: reported.collect(),
            absent: status.absent,
            differences: status.differences,
            entries: status.entries,
            purges: status.purges,
            survey: None,
        }
    }
}

impl Render for RecoveryView {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let ring = &self.ring;
        let Some(reason) = &self.reason else {
            return writeln!(out, "ring {ring} is not in recovery");
        };
        writeln!(out, "ring {ring} is in recovery: {reason}")?;
        writeln!(out, "  servers     {}", describe(self.servers.as_ref()))?;
        if let Some(task) = &self.survey {
            return external::write_steps(out, task);
        }
        writeln!(out, "  newest      {}", describe(self.newest.as_ref()))?;
        let source = self.source.as_deref().unwrap_or("the servers");
        writeln!(out, "  to adopt    the layout held by {source}")?;
        for difference in &self.differences {
            writeln!(out, "  difference  {difference}")?;
        }
        if let Some(entries) = &self.entries {
            let label = if self.purges { "WARNING" } else { "entries" };
            writeln!(out, "  {label}     {entries}")?;
        }
        writeln!(out)?;
        self.write_nodes(out)?;
        let accept = if self.purges { " --accept" } else { "" };
        let adopt = format!("annulus ring recover {ring} --adopt{accept}");
        if self.absent.is_empty() {
            return writeln!(out, "\nnext: run `{adopt}`");
        }
        writeln!(
            out,
            "\nnext: wait for the absent nodes; if they are stopped and cannot be started, run \
             `{adopt} --absent {}`",
            self.absent.join(",")
        )
    }
}

impl RecoveryView {
    fn write_nodes(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = render::columns(&["NODE", "REPORT", "MEMBER", "GENERATION", "EPOCH"]);
        for report in &self.reported {
            table.add_row([
                report.node.as_str(),
                "received",
                if report.member { "yes" } else { "no" },
                &report.generation.to_string(),
                &report.epoch.to_string(),
            ]);
        }
        for node in &self.absent {
            table.add_row([node.as_str(), "ABSENT", "yes", "-", "-"]);
        }
        render::write_table(out, &table)
    }
}

fn describe(layout: Option<&EpochView>) -> String {
    let Some(layout) = layout else {
        return "no layout".to_owned();
    };
    format!(
        "generation {}  epoch {}  checksum {}",
        layout.generation,
        layout.epoch,
        render::short(&layout.checksum)
    )
}
