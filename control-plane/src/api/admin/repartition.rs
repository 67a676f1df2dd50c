//! Planning, starting and aborting a change of a durable ring's hash or seed.

use annulus_membership::{
    Command, Rejection, Reports, Request, RequestId, RingCommand,
    plan::repartition::{NodeCost, capable, costs},
};
use annulus_proto::{convert, v1};
use annulus_ring::{HashName, RingName};
use tokio::time::{Instant, timeout_at};

use super::{Admin, Decoded, reconnect::await_members};
use crate::api::{
    forwarding::{Call, Place, forward},
    status::ApiError,
};
use crate::hints;

pub(super) fn abort(_: &v1::AbortRepartitionRequest) -> Decoded {
    Ok(RingCommand::AbortRepartition)
}

/// What the leader knows of a repartition that has not started.
struct Preview {
    command: RingCommand,
    /// Whether the state machine would accept `command` now.
    verdict: Result<(), Rejection>,
    /// The hash and seed after the repartition.
    target: (HashName, u64),
    costs: Vec<NodeCost>,
    /// Whether every member has reported to this leader.
    is_complete: bool,
}

impl Preview {
    /// Builds the preview. First waits briefly for the reports of members that are reconnecting.
    async fn of(
        admin: &Admin,
        call: &Call,
        name: &RingName,
        hash: Option<HashName>,
        seed: Option<u64>,
    ) -> Result<Self, ApiError> {
        let deadline = Instant::now() + call.leader_timeout() / 2;
        await_members(&admin.context, call, |ring, _| ring == name).await?;
        let mut passes = admin.context.streams.passes.subscribe(name);
        loop {
            passes.mark_unchanged();
            let preview = Self::now(admin, name, hash, seed)?;
            let may_change = matches!(preview.verdict, Err(Rejection::CannotRepartition { .. }));
            if preview.is_complete
                || !may_change
                || !matches!(timeout_at(deadline, passes.changed()).await, Ok(Ok(())))
            {
                return Ok(preview);
            }
        }
    }

    fn now(
        admin: &Admin,
        name: &RingName,
        hash: Option<HashName>,
        seed: Option<u64>,
    ) -> Result<Self, ApiError> {
        let view = admin.view(name)?;
        let (ring, no_reports) = (view.ring(), Reports::default());
        let reports = view.reports().unwrap_or(&no_reports);
        let reported = |node| {
            reports
                .node(node)
                .is_some_and(|report| report.retained.is_some())
        };
        let is_complete = ring.members.keys().all(reported);
        let (capable, costs) = (capable(ring, reports), costs(ring, reports));
        let command = RingCommand::Repartition {
            hash,
            seed,
            capable,
        };
        let verdict = view.state.check(&Request {
            request_id: None,
            command: Command::Ring {
                ring: name.clone(),
                command: command.clone(),
            },
        });
        Ok(Self {
            command,
            verdict,
            target: (
                hash.unwrap_or(ring.config.hash),
                seed.unwrap_or(ring.config.seed),
            ),
            costs,
            is_complete,
        })
    }

    fn check_space(&self) -> Result<(), ApiError> {
        for cost in &self.costs {
            let node = &cost.node;
            if let (Some(incoming), Some(room)) = (cost.incoming, cost.room)
                && incoming.max(1) > room
            {
                return Err(ApiError::NotEnoughSpace(format!(
                    "{node} would receive about {incoming} bytes but has {room} above its reserve; make room on \
                     its disk, or add nodes first"
                )));
            }
        }
        Ok(())
    }
}

pub(super) async fn start(
    admin: &Admin,
    call: &Call,
    request_id: RequestId,
    name: RingName,
    hash: Option<HashName>,
    mut request: v1::ConvertRequest,
) -> Result<v1::MutationResponse, ApiError> {
    if request.double {
        let reason =
            "cannot be combined with a durable ring's new hash or seed; convert in two steps";
        return Err(ApiError::field("double", reason));
    }
    // Only the leader knows which agents support repartitioning.
    if let Place::Leader(leader) = call.place(&admin.context).await? {
        request.request_id = convert::id128_bytes(request_id.0);
        return forward!(admin, call, leader.convert_ring(request), Write);
    }
    let preview = Preview::of(admin, call, &name, hash, request.seed).await?;
    let is_new = admin
        .context
        .read_state(|state| state.answer(request_id).is_none());
    if is_new && preview.verdict.is_ok() {
        preview.check_space()?;
    }
    admin.propose(call, request_id, name, preview.command).await
}

pub(super) async fn plan(
    admin: &Admin,
    call: &Call,
    request: v1::PlanRepartitionRequest,
) -> Result<v1::RepartitionPlan, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let hash = request.hash.as_deref().map(str::parse).transpose()?;
    if let Place::Leader(leader) = call.place(&admin.context).await? {
        return forward!(admin, call, leader.plan_repartition(request), Read);
    }
    let preview = Preview::of(admin, call, &name, hash, request.seed).await?;
    let obstacle = match &preview.verdict {
        Ok(()) => preview.check_space().err().map(|error| error.to_string()),
        Err(
            rejection @ (Rejection::SameCoordinates
            | Rejection::NotForExternal { .. }
            | Rejection::NotDurable { .. }
            | Rejection::NotFounded { .. }),
        ) => return Err(rejection.clone().into()),
        Err(rejection) => Some(rejection.to_string()),
    };
    let notes: Vec<_> = obstacle
        .map(|why| format!("it cannot start now: {why}"))
        .into_iter()
        .collect();
    let costs = &preview.costs;
    let node = |cost: &NodeCost| v1::RepartitionNodePlan {
        node: cost.node.to_string(),
        held_bytes: cost.held,
        incoming_bytes: cost.incoming,
        peak_bytes: cost
            .held
            .zip(cost.incoming)
            .map(|(held, more)| held.saturating_add(more)),
        free_bytes: cost.free,
    };
    Ok(v1::RepartitionPlan {
        hash: preview.target.0.to_string(),
        seed: preview.target.1,
        bytes: costs
            .iter()
            .try_fold(0_u64, |sum, cost| Some(sum.saturating_add(cost.incoming?))),
        duration_ms: costs.iter().filter_map(|cost| cost.duration_ms).max(),
        nodes: costs.iter().map(node).collect(),
        notes: hints::fill_all(&notes, name.as_str()),
    })
}
