//! `annulus plan`: preview the effects of changes before making them.

use std::io::{self, Write};

use annulus_client::{AdminClient, admin::Read};
use annulus_proto::v1::{self, MutationResponse};
use annulus_ring::RingName;
use clap::{Args, Subcommand};
use serde::Serialize;

use self::{
    diff::Diff,
    table::PlanList,
    view::{Export, Head, PlanView},
};
use crate::{
    admin::{failure::REPORT_BUG, read_mode},
    exit::{Failure, Result},
    input::accept::Accept,
    input::{
        Global,
        slots::{self, Confirmed},
        values::{from_one, parse_nonzero_rate},
    },
    output::{
        hints, progress,
        render::{self, Output, Render, Wide},
    },
};

mod diff;
pub(super) mod projection;
pub(super) mod submit;
pub(super) mod syntax;
mod table;
pub mod view;

const CHANGES: &str = "\
Changes, applied in the given order:
  join NODE..                add registered nodes
  drain NODE..               move all slots off nodes, then remove them
  weight NODE=WEIGHT..       change weights; at 0 a node holds no slots
  replace NODE=BY..          move a member's slots to a registered node
  remove NODE..              force the removal of dead nodes
  replace-dead NODE=BY..     replace dead nodes
  zone NODE=ZONE..           change zones
  drain-zone ZONE..          drain all nodes of a zone
  replication RF/W/R         change the replication factor or the quorums
  layout NAME[=TOKENS]       change the layout, such as rendezvous or tokens=128
  pin NODE=SLOTS..           pin slots to a node, such as n2=3,5-7
  pin-owner NODE=SLOTS..     pin slots to a node as their owner
  unpin NODE[=SLOTS]..       unpin slots

A plan can be committed only while the ring's layout is unchanged.

Example:
  annulus plan make users join n7 drain n1 n2 weight n3=200";

/// `annulus plan ..`.
#[derive(Debug, Subcommand)]
pub enum PlanCommand {
    /// Create, save and show a plan without changing the ring
    #[command(after_help = CHANGES)]
    Make(MakeArgs),
    /// Show a plan's transfers, load, disk use, duration and rollback options
    Show {
        /// Ring name
        ring: RingName,
        /// Plan ID
        #[arg(value_parser = from_one::<u64>)]
        plan: u64,
        /// Options for the estimates.
        #[command(flatten)]
        estimate: EstimateArgs,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// List a ring's saved plans
    List {
        /// Ring name
        ring: RingName,
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
    /// Print a plan as JSON, with the replica sets before and after
    Export {
        /// Ring name
        ring: RingName,
        /// Plan ID
        #[arg(value_parser = from_one::<u64>)]
        plan: u64,
        /// Options for the estimates.
        #[command(flatten)]
        estimate: EstimateArgs,
    },
    /// Compare two plans
    Diff(DiffArgs),
    /// Apply a plan exactly as saved, or reject all of it
    #[command(after_help = "Example:\n  annulus plan commit users 1")]
    Commit {
        /// Ring name
        ring: RingName,
        /// Plan ID
        #[arg(value_parser = from_one::<u64>)]
        plan: u64,
        /// Return as soon as the changes are accepted
        #[arg(long)]
        detach: bool,
        /// Commit even if a node seems to lack the disk space; its copies pause at its reserve
        #[arg(long)]
        ignore_space: bool,
        /// The accepted risks.
        #[command(flatten)]
        accept: Accept,
    },
    /// Delete a saved plan
    Drop {
        /// Ring name
        ring: RingName,
        /// Plan ID
        #[arg(value_parser = from_one::<u64>)]
        plan: u64,
    },
}

/// `annulus plan make`.
#[derive(Debug, Args)]
pub struct MakeArgs {
    /// Ring name
    pub ring: RingName,
    /// Changes to plan; see the syntax below
    #[arg(required = true, value_name = "CHANGE")]
    pub changes: Vec<String>,
    /// The operator's confirmations.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// Options for the estimates.
    #[command(flatten)]
    pub estimate: EstimateArgs,
}

/// `annulus plan diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    /// Ring name
    pub ring: RingName,
    /// First plan ID
    #[arg(value_parser = from_one::<u64>)]
    pub one: u64,
    /// Second plan ID
    #[arg(value_parser = from_one::<u64>)]
    pub other: u64,
    /// Options for the estimates.
    #[command(flatten)]
    pub estimate: EstimateArgs,
}

/// The operator's confirmations for planned changes.
#[derive(Clone, Debug, Default, Args)]
pub struct ConfirmArgs {
    /// Allow zone, drain-zone and replication changes that reduce zone spread, leave one replica or use unsafe quorums
    #[arg(long)]
    pub accept: bool,
    /// Accept the possible loss of acknowledged writes in these slots of the dead node (a list or
    /// digest from `node at-risk`)
    #[arg(long, value_name = "SLOTS", value_parser = slots::parse_confirmed)]
    pub lost: Option<Confirmed>,
    /// Confirm that the dead node's process is stopped; the text records who checked and how
    #[arg(long, value_name = "REASON")]
    pub stopped: Option<String>,
}

/// Options for a plan's estimates.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct EstimateArgs {
    /// Estimate the duration at this many bytes per second per node, such as 50MB [default: each
    /// node's own limit]
    #[arg(long, value_name = "RATE", value_parser = parse_nonzero_rate)]
    pub throttle: Option<u64>,
}

/// Runs `annulus plan ..`.
pub async fn run(global: &Global, command: PlanCommand) -> Result {
    let admin = global.admin()?;
    match command {
        PlanCommand::Make(args) => make(global, &admin, args).await,
        PlanCommand::Show {
            ring,
            plan,
            estimate,
            local,
        } => show(global, &admin, &ring, plan, estimate, read_mode(local)).await,
        PlanCommand::List { ring, local } => {
            let plans = summaries(&admin, &ring, read_mode(local)).await?;
            render::print(global.output, &PlanList { ring, plans })
        }
        PlanCommand::Export {
            ring,
            plan,
            estimate,
        } => export(&admin, ring, plan, estimate).await,
        PlanCommand::Diff(args) => compare(global, &admin, args).await,
        PlanCommand::Commit {
            ring,
            plan,
            detach,
            ignore_space,
            accept,
        } => commit(global, &admin, &ring, plan, detach, ignore_space, accept).await,
        PlanCommand::Drop { ring, plan } => drop_plan(global, &admin, ring, plan).await,
    }
}

async fn make(global: &Global, admin: &AdminClient, args: MakeArgs) -> Result {
    let MakeArgs { ring, .. } = args;
    let mut changes = syntax::parse(&args.changes, &args.confirm)?;
    confirm_loss(admin, &ring, &mut changes, &args.confirm).await?;
    let request = v1::MakePlanRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        changes,
    };
    let made = admin.make_plan(request).await?;
    render::print_notes(&hints::notes(&made, &ring));
    let id = made.plan_id;
    show(global, admin, &ring, id, args.estimate, Read::Linearizable).await?;
    if global.output == Output::Table {
        eprintln!("apply it with `annulus plan commit {ring} {id}`");
    }
    Ok(())
}

/// Fetches the summaries of a ring's saved plans.
pub async fn summaries(admin: &AdminClient, ring: &RingName, read: Read) -> Result<Vec<Head>> {
    let request = v1::ListPlansRequest {
        ring: ring.to_string(),
        mode: read.into(),
    };
    let plans = admin.plans(request).await?.plans;
    let summary = |plan| Head::new(ring.as_str(), plan);
    Ok(plans.iter().map(summary).collect())
}

async fn export(admin: &AdminClient, ring: RingName, plan: u64, estimate: EstimateArgs) -> Result {
    let throttle = estimate.throttle;
    let plan = fetch(admin, &ring, plan, throttle, true, Read::Linearizable).await?;
    render::print(Output::Json, &Export::new(ring.as_str(), plan))
}

async fn compare(global: &Global, admin: &AdminClient, args: DiffArgs) -> Result {
    let (ring, throttle) = (&args.ring, args.estimate.throttle);
    let one = fetch(admin, ring, args.one, throttle, true, Read::Linearizable).await?;
    let other = fetch(admin, ring, args.other, throttle, true, Read::Linearizable).await?;
    let [one, other] = [one, other].map(|plan| Export::new(ring.as_str(), plan));
    let diff = Diff::new((one.plan, one.lists), (other.plan, other.lists));
    render::print(global.output, &diff)
}

async fn drop_plan(global: &Global, admin: &AdminClient, ring: RingName, plan: u64) -> Result {
    let request = v1::PlanRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        plan_id: plan,
        ..Default::default()
    };
    let dropped = admin.drop_plan(request).await?;
    let done = Done::new(&ring, plan, "is dropped".to_owned(), &dropped);
    render::print(global.output, &done)
}

/// Adds the slots of `--lost` to the plan's forced removal.
async fn confirm_loss(
    admin: &AdminClient,
    ring: &RingName,
    changes: &mut [v1::PlannedChange],
    confirm: &ConfirmArgs,
) -> Result {
    use v1::planned_change::Change;
    for change in changes {
        let (node, burial) = match &mut change.change {
            Some(Change::Remove(remove)) => (&remove.node, &mut remove.burial),
            Some(Change::Replace(replace)) => (&replace.node, &mut replace.burial),
            _ => continue,
        };
        if let (Ok(node), Some(burial)) = (node.parse(), burial) {
            let args = super::node::ForcedRemovalArgs {
                lost: confirm.lost.clone(),
                begin_empty: None,
                stopped: burial.stopped.take(),
            };
            *burial = args.resolve(admin, ring, &node).await?;
        }
    }
    Ok(())
}

/// Fetches a saved plan, with its replica sets if `lists` is set.
pub(super) async fn fetch(
    admin: &AdminClient,
    ring: &RingName,
    plan_id: u64,
    throttle: Option<u64>,
    lists: bool,
    read: Read,
) -> Result<v1::PlanStatus> {
    let request = v1::GetPlanRequest {
        ring: ring.to_string(),
        mode: read.into(),
        plan_id,
        copy_bytes_per_second: throttle,
        lists,
        ..Default::default()
    };
    let plan = admin.plan(request).await?.plan;
    plan.ok_or_else(|| Failure::failed("the response contains no plan", REPORT_BUG))
}

async fn show(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    plan: u64,
    estimate: EstimateArgs,
    read: Read,
) -> Result {
    let plan = fetch(admin, ring, plan, estimate.throttle, false, read).await?;
    render::print(global.output, &PlanView::new(ring.as_str(), plan))
}

async fn commit(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    plan: u64,
    detach: bool,
    ignore_space: bool,
    accept: Accept,
) -> Result {
    // Fetch the plan first. The final note names the leaving nodes, and the plan may be deleted by then.
    let planned = fetch(admin, ring, plan, None, false, Read::Linearizable).await?;
    let request = v1::PlanRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        plan_id: plan,
        ignore_space,
        accept: accept.consent().is_unnamed(),
        accept_risks: accept.consent().names(),
    };
    let mut accepted = admin.commit_plan(request).await?;
    let changes = format!("change {}", render::commas(&accepted.change_ids));
    if detach {
        let what = format!("is committed as {changes}");
        render::print(global.output, &Done::new(ring, plan, what, &accepted))?;
        eprintln!(
            "{}",
            progress::follow_up_hint(global, ring, &accepted.change_ids)
        );
        return Ok(());
    }
    let sentence = format!("plan {plan} is committed as {changes}");
    progress::announce(global, &sentence, ring, &mut accepted);
    // Wait for each change, because they can end at different times.
    let epoch = submit::wait_for_all(global, admin, ring, &accepted.change_ids).await?;
    let leavers: Vec<String> = planned.changes.iter().filter_map(syntax::leaver).collect();
    if !leavers.is_empty() {
        let is_external = super::external::is_external(global, ring).await;
        accepted
            .notes
            .push(submit::keep_running(&leavers, is_external));
    }
    accepted.epoch = epoch.unwrap_or(accepted.epoch);
    let what = format!("is done, as {changes}");
    render::print(global.output, &Done::new(ring, plan, what, &accepted))
}

#[derive(Serialize)]
struct Done {
    ring: String,
    plan: Wide,
    change_ids: Vec<Wide>,
    epoch: Wide,
    what: String,
    notes: Vec<String>,
}

impl Done {
    fn new(ring: &RingName, plan: u64, what: String, accepted: &MutationResponse) -> Self {
        Self {
            ring: ring.to_string(),
            plan: Wide(plan),
            change_ids: accepted.change_ids.iter().copied().map(Wide).collect(),
            epoch: Wide(accepted.epoch),
            what,
            notes: hints::notes(accepted, ring),
        }
    }
}

impl Render for Done {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let (ring, plan, epoch) = (&self.ring, self.plan, self.epoch);
        writeln!(out, "ring {ring}: plan {plan} {}, epoch {epoch}", self.what)?;
        render::write_notes(out, &self.notes)
    }
}
