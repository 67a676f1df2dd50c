//! `annulus node join`, `node drain` and `change abort` with several names or changes.

use crate::output::views::ChangeKind;
use crate::output::views::ChangeState;
use std::{
    collections::BTreeSet,
    io::{self, Write},
    time::Duration,
};

use annulus_client::AdminClient;
use annulus_proto::{
    risk::{Consent, Risk},
    v1::{self, MutationResponse, planned_change::Change},
};
use annulus_ring::{NodeId, RingName, Step};
use clap::{ArgMatches, Args, FromArgMatches};
use serde::Serialize;

use super::{AbortArgs, DrainArgs, JoinArgs, NodeCommand, earlier};
use crate::{
    admin::ring_view,
    commands::{
        external::follow_abort,
        follow::{ChangeArgs, Done, disconnected_notes},
        plan::{
            projection::{Projection, as_member},
            submit::{
                Submitted, join_request, keep_running, memory_warnings, submit, wait_for_all,
            },
        },
    },
    exit::{Failure, Kind, Result},
    input::{Global, accept::Found},
    output::{
        progress,
        render::{self, Render, Wide, commas},
        views::{ChangeView, RingView},
    },
};

const SKIP_DONE: &str = "pass --if-needed to skip the nodes that are done";
/// How often a rollback is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The value of `--if-needed`, a flag that the `repeat` module defines.
#[derive(Clone, Copy, Debug)]
pub struct IfNeeded(bool);

impl FromArgMatches for IfNeeded {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flag = matches.try_get_one::<bool>("if-needed");
        Ok(Self(matches!(flag, Ok(Some(true)))))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for IfNeeded {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

impl NodeCommand {
    /// Whether this names several nodes. Such a command recognizes a repetition by itself.
    pub fn names_several(&self) -> bool {
        match self {
            Self::Join(JoinArgs { more, .. }) | Self::Drain(DrainArgs { more, .. }) => {
                !more.is_empty()
            }
            _ => false,
        }
    }
}

/// The parts that both commands share.
struct Request<'a> {
    kind: ChangeKind,
    ring: &'a RingName,
    nodes: Vec<NodeId>,
    change: &'a ChangeArgs,
    consent: Consent,
}

pub(super) async fn join(global: &Global, admin: &AdminClient, args: &JoinArgs) -> Result {
    let request = Request {
        kind: ChangeKind::Join,
        ring: &args.ring,
        nodes: distinct(&args.node, &args.more)?,
        change: &args.change,
        consent: args.accept.consent(),
    };
    let ring = Projection::read(admin, &args.ring).await?;
    if ring.view.founded {
        // Without a risk that this command finds, the first refusal is the servers' own.
        let shortages = match joins(args, &request.nodes, &ring) {
            Ok((joins, found)) if !found.risks().is_empty() => {
                let changes: Vec<_> = joins.into_iter().map(Change::Join).collect();
                memory_warnings(admin, &args.ring, &changes).await
            }
            _ => Vec::new(),
        };
        let derive = |ring: &Projection, consent: &mut Consent| {
            let (joins, mut found) = joins(args, &request.nodes, ring)?;
            found.add(Risk::DroppedKeys, shortages.clone());
            check_confirmed(&found, consent)?;
            Ok(joins.into_iter().map(Change::Join).collect())
        };
        return request.run(global, admin, derive).await;
    }
    request.check_layout(&ring)?;
    let mut consent = request.consent.clone();
    let (joins, _) = joins(args, &request.nodes, &ring)?;
    if !consent.is_unnamed() {
        // The bootstrap checks the placement.
        consent = consent.and(Risk::EverySlot);
    }
    let already = joins.is_empty();
    let mut recorded = MutationResponse {
        epoch: ring.view.epoch.0,
        ..MutationResponse::default()
    };
    for join in joins {
        recorded = admin
            .join_node(join_request(&args.ring, join, &consent))
            .await?;
    }
    let what = format!("{} is recorded for the bootstrap", request.describe());
    request.print(global, what, &recorded, already)
}

pub(super) async fn drain(global: &Global, admin: &AdminClient, args: &DrainArgs) -> Result {
    if args.steps.is_some() {
        return Err(Failure::usage(
            "--in applies to one node, but several are named",
            "omit --in, or run one command per node",
        ));
    }
    let request = Request {
        kind: ChangeKind::Drain,
        ring: &args.ring,
        nodes: distinct(&args.node, &args.more)?,
        change: &args.change,
        consent: args.accept.consent(),
    };
    let derive = |ring: &Projection, _: &mut Consent| drains(&request.nodes, args.if_needed, ring);
    request.run(global, admin, derive).await
}

pub(super) async fn abort(global: &Global, admin: &AdminClient, args: &AbortArgs) -> Result {
    let name = &args.ring;
    let changes = [&[args.change][..], &args.more[..]].concat();
    let what = format!("change {}", commas(&changes));
    let mut all = MutationResponse {
        change_id: args.change,
        change_ids: changes.clone(),
        ..MutationResponse::default()
    };
    let (mut reversals, mut already) = (Vec::new(), true);
    for &change in &changes {
        let next = "run the command again with --if-needed to abort the remaining changes";
        let rollback = after_rollback(admin, name);
        let view = progress::until_ctrl_c(rollback, "the rollback", next).await?;
        all.epoch = view.epoch.0;
        let is_aborted =
            |known: &ChangeView| known.id.0 == change && known.state == ChangeState::Aborted;
        if args.if_needed.0 && view.changes.iter().any(is_aborted) {
            continue;
        }
        let request = v1::AbortChangeRequest {
            request_id: admin.request_id(),
            ring: name.to_string(),
            change_id: change,
            accept: args.accept,
        };
        let aborted = match admin.abort_change(request).await.map_err(Failure::from) {
            Err(failure) if failure.kind() == Kind::Refused && !already => {
                return Err(Failure::failed(
                    format!("the changes before change {change} are aborted, then {failure}"),
                    "",
                ));
            }
            aborted => aborted?,
        };
        already = false;
        all.epoch = aborted.epoch;
        if aborted.change_id != 0 {
            reversals.push(aborted.change_id);
        }
        all.notes.extend(aborted.notes);
    }
    let state = follow_abort(global, admin, name, &changes, args.detach, &mut all).await?;
    if !args.detach && !reversals.is_empty() {
        let epoch = wait_for_all(global, admin, name, &reversals).await?;
        all.epoch = epoch.unwrap_or(all.epoch);
    }
    let outcome = Outcome {
        done: Done::new(name, format!("{what} is {state}"), &all),
        change_ids: all.change_ids.iter().copied().map(Wide).collect(),
        already,
    };
    render::print(global.output, &outcome)
}

/// The ring, once no transition is rolling back. Until then the servers reject the abort of its changes.
async fn after_rollback(admin: &AdminClient, name: &RingName) -> Result<RingView> {
    let mut announced = false;
    loop {
        let view = ring_view(admin, name).await?;
        let step = view.change_transition().map(|transition| transition.step);
        if step != Some(Step::FlippingBack as u32) {
            return Ok(view);
        }
        if !announced {
            eprintln!("waiting for the rollback; `annulus status {name}` shows its progress");
            announced = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn distinct(first: &NodeId, more: &[NodeId]) -> Result<Vec<NodeId>> {
    let nodes: Vec<NodeId> = std::iter::once(first).chain(more).cloned().collect();
    let mut seen = BTreeSet::new();
    if let Some(node) = nodes.iter().find(|node| !seen.insert(*node)) {
        let message = format!("node {node} is named twice");
        return Err(Failure::usage(message, "name each node once"));
    }
    Ok(nodes)
}

/// The joins that are still needed, with their risks.
fn joins(
    args: &JoinArgs,
    nodes: &[NodeId],
    ring: &Projection,
) -> Result<(Vec<v1::PlannedJoin>, Found)> {
    let show = "`annulus node list RING` lists the members and the registered nodes";
    let (mut joins, mut after) = (Vec::new(), ring.next.members.clone());
    for node in nodes {
        let reject = |reason: &str, what: String, next: &str| {
            Failure::rejected(reason, &format!("node {node} {what}"), next)
        };
        let member = ring.member(node.as_str());
        let known = match (member, ring.node(node.as_str())) {
            (Some(member), _) => member.clone(),
            (None, Some(known)) if !known.member => as_member(known),
            (None, Some(_)) => {
                return Err(reject("AlreadyMember", "is leaving the ring".into(), show));
            }
            (None, None) => return Err(reject("NotRegistered", "is not registered".into(), show)),
        };
        if let Some(zone) = (args.zone.as_ref()).filter(|zone| zone.as_str() != known.zone) {
            let what = format!("is in zone {}, not {zone}", known.zone);
            return Err(reject("ZoneDiffers", what, show));
        }
        if let Some(weight) = args.weight.filter(|weight| *weight != known.weight) {
            let what = format!("has weight {}, not {weight}", known.weight);
            return Err(reject("WeightDiffers", what, show));
        }
        if member.is_none() {
            joins.push(v1::PlannedJoin {
                node: node.to_string(),
                zone: (args.zone.as_ref()).map_or_else(String::new, ToString::to_string),
                weight: args.weight,
            });
            after.push(known);
        } else if !args.if_needed.0 {
            let what = "is already a member".to_owned();
            return Err(reject("AlreadyMember", what, SKIP_DONE));
        }
    }
    let mut found = Found::default();
    let deletions = joins.iter().filter_map(|join| ring.deletion(&join.node));
    found.add(Risk::ForeignKeys, deletions);
    found.add(Risk::EverySlot, ring.overloaded(&after, ring.next.rf));
    Ok((joins, found))
}

/// Spends an unnamed `consent` on the only risk in `found`.
fn check_confirmed(found: &Found, consent: &mut Consent) -> Result {
    let risks = found.risks();
    if let Some(flag) = found.missing_flag(consent) {
        let reason = match risks.contains(&Risk::ForeignKeys) {
            true => "ForeignKeys",
            false => "CarriesAll",
        };
        let next = format!("to proceed anyway, retry with {flag}");
        return Err(Failure::rejected(
            reason,
            &found.descriptions().join("; "),
            &next,
        ));
    }
    consent.narrow(&risks);
    Ok(())
}

/// The drains that are still needed.
fn drains(nodes: &[NodeId], if_needed: IfNeeded, ring: &Projection) -> Result<Vec<Change>> {
    let mut drains = Vec::new();
    for node in nodes.iter().map(NodeId::as_str) {
        if ring.member(node).is_some() {
            let node = node.to_owned();
            drains.push(Change::Drain(v1::PlannedDrain { node }));
            continue;
        }
        let has_left = ring.view.changes.iter().any(|change| {
            let leaves = matches!(
                change.kind,
                ChangeKind::Drain | ChangeKind::Remove | ChangeKind::Replace
            );
            leaves && change.node == node && (change.is_open() || change.state == ChangeState::Done)
        });
        let (reason, state) = if ring.node(node).is_some_and(|known| known.member) {
            ("AlreadyDraining", "draining or drained")
        } else if has_left {
            ("NotMember", "out of the ring")
        } else {
            let message = format!("node {node} is not a member");
            let next = "`annulus node list RING` lists the members";
            return Err(Failure::rejected("NotMember", &message, next));
        };
        if !if_needed.0 {
            let message = format!("node {node} is already {state}");
            return Err(Failure::rejected(reason, &message, SKIP_DONE));
        }
    }
    Ok(drains)
}

impl Request<'_> {
    fn describe(&self) -> String {
        format!("{} {}", self.kind, commas(&self.nodes))
    }

    fn check_layout(&self, ring: &Projection) -> Result {
        let found = ring.view.layout_epoch.0;
        match self.change.expect_layout {
            Some(expected) if expected != found => Err(Failure::rejected(
                "StaleLayout",
                &format!("the layout epoch is {found}, not {expected}"),
                "retry with the current layout epoch in --expect-layout",
            )),
            _ => Ok(()),
        }
    }

    async fn run(
        &self,
        global: &Global,
        admin: &AdminClient,
        derive: impl Fn(&Projection, &mut Consent) -> Result<Vec<Change>>,
    ) -> Result {
        let (name, detach, what) = (self.ring, self.change.detach, self.describe());
        let mut consent = self.consent.clone();
        let submitting = submit(
            global,
            admin,
            name,
            detach,
            &mut consent,
            |ring, consent| {
                self.check_layout(ring)?;
                derive(ring, consent)
            },
        );
        let open = format!("any accepted change of ring {name}");
        let next = "run the command again with --if-needed to finish";
        let Submitted { ring, mut accepted } = match progress::until_ctrl_c(submitting, &open, next)
            .await
        {
            Ok(submitted) => submitted,
            Err(failure) => return Err(earlier::explain(admin, name, &self.nodes, failure).await),
        };
        let already = accepted.change_ids.is_empty();
        // An earlier run's changes may still be open.
        let is_named = |node: &str| self.nodes.iter().any(|named| named.as_str() == node);
        let earlier = ring.open_changes().filter(|change| {
            is_named(&change.node) || change.replacement.as_deref().is_some_and(is_named)
        });
        (accepted.change_ids).extend(earlier.map(|change| change.id.0));
        let Some(&first) = accepted.change_ids.first() else {
            return self.print(global, format!("{what} is already done"), &accepted, true);
        };
        accepted.change_id = first;
        let disconnected = disconnected_notes(admin, name, &self.nodes).await;
        accepted.notes.extend(disconnected);
        let what = format!("change {}, {what},", commas(&accepted.change_ids));
        let sentence = format!("{what} is accepted");
        if detach {
            self.print(global, sentence, &accepted, already)?;
            eprintln!(
                "{}",
                progress::follow_up_hint(global, name, &accepted.change_ids)
            );
            return Ok(());
        }
        progress::announce(global, &sentence, name, &mut accepted);
        let epoch = wait_for_all(global, admin, name, &accepted.change_ids).await?;
        accepted.epoch = epoch.unwrap_or(accepted.epoch);
        if self.kind == ChangeKind::Drain {
            let nodes: Vec<String> = self.nodes.iter().map(ToString::to_string).collect();
            accepted
                .notes
                .push(keep_running(&nodes, ring.view.is_external()));
        }
        self.print(global, format!("{what} is done"), &accepted, already)
    }

    fn print(
        &self,
        global: &Global,
        what: String,
        accepted: &MutationResponse,
        already: bool,
    ) -> Result {
        let outcome = Outcome {
            done: Done::new(self.ring, what, accepted),
            change_ids: accepted.change_ids.iter().copied().map(Wide).collect(),
            already,
        };
        render::print(global.output, &outcome)
    }
}

#[derive(Serialize)]
struct Outcome {
    #[serde(flatten)]
    done: Done,
    change_ids: Vec<Wide>,
    already: bool,
}

impl Render for Outcome {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        self.done.table(out)
    }
}
