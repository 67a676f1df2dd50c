//! `annulus ring recover`.

use std::io::{self, Write};

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use clap::Args;
use serde::Serialize;

use super::{print_done, snapshots::EpochView};
use crate::{
    exit::Result,
    input::{Global, values::trimmed},
    output::render::{self, Render, Wide},
};

/// `annulus ring recover`.
#[derive(Clone, Debug, Args)]
pub struct RecoverArgs {
    /// Ring name
    pub ring: RingName,
    /// Adopt the newest layout and end recovery; the ring is then paused and on hold
    #[arg(long)]
    pub adopt: bool,
    /// Proceed without these members, confirming that they are stopped
    #[arg(long, requires = "adopt", value_name = "NODE,..", value_delimiter = ',', value_parser = trimmed::<NodeId>)]
    pub absent: Vec<NodeId>,
}

pub(super) async fn run(global: &Global, admin: &AdminClient, args: RecoverArgs) -> Result {
    if !args.adopt {
        let view = RecoveryView::from(admin.recovery(&args.ring).await?);
        return render::print(global.output, &view);
    }
    let request = v1::AdoptRingRequest {
        request_id: admin.request_id(),
        ring: args.ring.to_string(),
        absent: args.absent.iter().map(ToString::to_string).collect(),
    };
    let adopted = admin.adopt_ring(request).await?;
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
        writeln!(out, "  newest      {}", describe(self.newest.as_ref()))?;
        let source = self.source.as_deref().unwrap_or("the servers");
        writeln!(out, "  to adopt    the layout held by {source}")?;
        for difference in &self.differences {
            writeln!(out, "  difference  {difference}")?;
        }
        writeln!(out)?;
        self.write_nodes(out)?;
        let adopt = format!("annulus ring recover {ring} --adopt");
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
