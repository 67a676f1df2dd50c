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
mod syntax;
mod table;
pub(crate) mod view;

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
        look: EstimateArgs,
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
        look: EstimateArgs,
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
    pub said: ConfirmArgs,
    /// Options for the estimates.
    #[command(flatten)]
    pub look: EstimateArgs,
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
    pub look: EstimateArgs,
}

/// The operator's confirmations for planned changes.
#[derive(Clone, Debug, Default, Args)]
pub struct ConfirmArgs {
    /// Allow zone, drain-zone and replication changes that reduce zone spread or use unsafe quorums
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
            look,
            local,
        } => show(global, &admin, &ring, plan, look, read_mode(local)).await,
        PlanCommand::List { ring, local } => list(global, &admin, ring, local).await,
        PlanCommand::Export { ring, plan, look } => export(&admin, ring, plan, look).await,
        PlanCommand::Diff(args) => compare(global, &admin, args).await,
        PlanCommand::Commit { ring, plan, detach } => {
            commit(global, &admin, &ring, plan, detach).await
        }
        PlanCommand::Drop { ring, plan } => drop_plan(global, &admin, ring, plan).await,
    }
}

async fn make(global: &Global, admin: &AdminClient, args: MakeArgs) -> Result {
    let MakeArgs { ring, .. } = args;
    let mut changes = syntax::parse(&args.changes, &args.said)?;
    confirm_loss(admin, &ring, &mut changes, &args.said).await?;
    let request = v1::MakePlanRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        changes,
    };
    let made = admin.make_plan(request).await?;
    hints::notes(&made, &ring)
        .iter()
        .for_each(|note| eprintln!("note: {note}"));
    show(
        global,
        admin,
        &ring,
        made.plan_id,
        args.look,
        Read::Linearizable,
    )
    .await?;
    if global.output == Output::Table {
        let id = made.plan_id;
        eprintln!("apply it with `annulus plan commit {ring} {id}`");
    }
    Ok(())
}

async fn list(global: &Global, admin: &AdminClient, ring: RingName, local: bool) -> Result {
    let request = v1::ListPlansRequest {
        ring: ring.to_string(),
        mode: read_mode(local).into(),
    };
    let plans = admin.plans(request).await?.plans;
    let plans = plans.iter().map(|plan| Head::new(ring.as_str(), plan));
    let plans = PlanList {
        ring: ring.to_string(),
        plans: plans.collect(),
    };
    render::print(global.output, &plans)
}

async fn export(admin: &AdminClient, ring: RingName, plan: u64, look: EstimateArgs) -> Result {
    let plan = fetch(admin, &ring, plan, look.throttle, true, Read::Linearizable).await?;
    render::print(Output::Json, &Export::new(ring.as_str(), plan))
}

async fn compare(global: &Global, admin: &AdminClient, args: DiffArgs) -> Result {
    let mut both = Vec::with_capacity(2);
    for plan in [args.one, args.other] {
        let plan = fetch(
            admin,
            &args.ring,
            plan,
            args.look.throttle,
            true,
            Read::Linearizable,
        )
        .await?;
        let lists = view::lists(&plan);
        both.push((PlanView::new(args.ring.as_str(), plan), lists));
    }
    let other = both.pop().expect("two were pushed");
    let one = both.pop().expect("two were pushed");
    render::print(global.output, &Diff::new(one, other))
}

async fn drop_plan(global: &Global, admin: &AdminClient, ring: RingName, plan: u64) -> Result {
    let request = v1::PlanRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        plan_id: plan,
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
    said: &ConfirmArgs,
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
                lost: said.lost.clone(),
                begin_empty: None,
                stopped: burial.stopped.take(),
            };
            *burial = args.resolve(admin, ring, &node).await?;
        }
    }
    Ok(())
}

/// One saved plan, with its replica sets if `lists` is set.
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
    };
    let plan = admin.plan(request).await?.plan;
    plan.ok_or_else(|| Failure::failed("the response contains no plan", REPORT_BUG))
}

async fn show(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    plan: u64,
    look: EstimateArgs,
    read: Read,
) -> Result {
    let plan = fetch(admin, ring, plan, look.throttle, false, read).await?;
    render::print(global.output, &PlanView::new(ring.as_str(), plan))
}

async fn commit(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    plan: u64,
    detach: bool,
) -> Result {
    // Fetch the plan first. The final note names the leaving nodes, and the plan may be deleted by then.
    let planned = fetch(admin, ring, plan, None, false, Read::Linearizable).await?;
    let request = v1::PlanRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        plan_id: plan,
    };
    let mut accepted = admin.commit_plan(request).await?;
    let ids: Vec<String> = accepted.change_ids.iter().map(u64::to_string).collect();
    let changes = format!("change {}", ids.join(", "));
    let first = accepted.change_id;
    if detach {
        let what = format!("is committed as {changes}");
        render::print(global.output, &Done::new(ring, plan, what, &accepted))?;
        eprintln!("{}", progress::follow_up_hint(global, ring, first));
        return Ok(());
    }
    let sentence = format!("plan {plan} is committed as {changes}");
    progress::print_accepted(global, &sentence, &hints::notes(&accepted, ring));
    // Wait for each change. They start together, but in a chain a drain ends before the others.
    for change in &accepted.change_ids {
        progress::wait(global, admin, ring, *change).await?;
    }
    let leavers: Vec<String> = planned.changes.iter().filter_map(syntax::leaver).collect();
    if !leavers.is_empty() {
        accepted.notes.push(format!(
            "keep {} running while `annulus status` lists them; their logs say when they can be \
             stopped",
            leavers.join(", ")
        ));
    }
    let epoch = admin
        .ring(ring, Read::Linearizable)
        .await
        .map_or(accepted.epoch, |ring| ring.epoch);
    let accepted = MutationResponse { epoch, ..accepted };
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
        self.notes
            .iter()
            .try_for_each(|note| writeln!(out, "note: {note}"))
    }
}
