//! Calls about a ring as a whole.

use std::sync::Arc;

use annulus_membership::Mode;
use annulus_membership::{
    DEFAULT_WARM_UP_MS, MAX_MEMBERS, Rejection, RingCommand, RingConfig, WarmUp, bootstrap_command,
    external::ExternalCommand, founders,
};
use annulus_proto::{
    convert::{self, EpochRef},
    risk::{self, Risk},
    v1::{self, planned_change::Change as Planned},
};
use annulus_ring::{HashName, NodeId, Replication, RingKind, RingName, Strategy, UnknownKind};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use super::{
    Admin, Decoded, change_command, consent, foreign_keys, request_id_of, respond, unknown_ring,
};
use crate::{
    api::{
        ListLimits,
        changes::checked,
        forwarding::{Call, Place, forward},
        layout, run_blocking, show,
        status::ApiError,
    },
    context::view::RingView,
    raft,
};

pub(super) fn create(request: &v1::CreateRingRequest) -> Decoded {
    let config = config_of(request)?;
    if request.recover {
        return Ok(RingCommand::External(ExternalCommand::Recreate { config }));
    }
    Ok(RingCommand::Create {
        config,
        accept: request.accept,
    })
}

pub(super) fn delete(request: &v1::DeleteRingRequest) -> Decoded {
    let force = request.force;
    Ok(RingCommand::Delete { force })
}

pub(super) fn set_retention(request: &v1::SetRetentionRequest) -> Decoded {
    match (request.soak_ms, request.grace_ms) {
        (None, None) => Err(ApiError::field(
            "soak_ms",
            "is required unless grace_ms is set",
        )),
        (soak_ms, grace_ms) => Ok(RingCommand::SetTimes { soak_ms, grace_ms }),
    }
}

pub(super) fn set_warm_up(request: &v1::SetWarmUpRequest) -> Decoded {
    check_exclusive(("warm_up", request.warm_up.is_some()), ("off", request.off))?;
    let warm_up = request
        .warm_up
        .as_ref()
        .map_or(Ok(WarmUp::None), warm_up_of)?;
    Ok(RingCommand::SetWarmUp { warm_up })
}

pub(super) fn set_replication(request: &v1::SetReplicationRequest) -> Decoded {
    let change = checked(Planned::Replication(v1::PlannedReplication {
        rf: request.rf,
        w: request.w,
        r: request.r,
        accept: request.accept,
    }))?;
    Ok(change_command(change, None, request.expected_layout_epoch))
}

pub(super) async fn convert(
    admin: &Admin,
    call: &Call,
    request: v1::ConvertRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let request_id = request_id_of(&request.request_id)?;
    let name = convert::ring_name("ring", &request.ring)?;
    // The request's meaning depends on the ring's current layout, so this server must be up to date.
    admin
        .freshness(call, v1::ReadMode::Linearizable.into())
        .await?;
    let (outcome, current) = admin.context.read_state(|state| {
        let ring = state.rings.get(&name);
        let current = ring.map(|ring| (layout::eventual(ring), ring.config.clone()));
        (state.answer(request_id).cloned(), current)
    });
    if let Some(outcome) = outcome {
        return respond(outcome, &name);
    }
    let (strategy, config) = current.ok_or_else(|| unknown_ring(&name))?;
    let command = layout::conversion(strategy, &request)?;
    let consent = consent::of(request.accept, &request.accept_risks)?;
    let mut found = consent::Found::new();
    if let RingCommand::Convert {
        hash, layout: None, ..
    } = command
    {
        let new_seed = request.seed.is_some_and(|seed| seed != config.seed);
        let new_hash = hash.is_some_and(|hash| hash != config.hash);
        if new_seed || (new_hash && config.capabilities().rehashes_by_copying) {
            return super::repartition::start(admin, call, request_id, name, hash, request).await;
        }
        if new_hash
            && config.capabilities().may_drop_entries
            && super::space::is_new_and_valid(admin, request_id, &name, &command)
        {
            let ring = name.clone();
            found.push((Risk::EmptiesCache, ApiError::EmptiesCache { ring }));
        }
    }
    if request.double
        && config.capabilities().may_drop_entries
        && !consent.is_unnamed()
        && !consent.named().contains(&Risk::EmptiesCache)
        && super::space::is_new_and_valid(admin, request_id, &name, &command)
    {
        match Box::pin(check_stores_follow_doubling(admin, call, &name)).await {
            Err(refusal @ ApiError::EmptiesStore { .. }) => {
                found.push((Risk::EmptiesCache, refusal));
            }
            checked => checked?,
        }
    }
    consent::resolve(&mut found, &consent)?;
    if !request.ignore_space {
        super::space::check(admin, call, request_id, &name, &command).await?;
    }
    admin
        .propose_change(call, request_id, name, command, &consent)
        .await
}

/// Fails if a doubling would empty a member's store, or if a new leader cannot tell yet.
async fn check_stores_follow_doubling(
    admin: &Admin,
    call: &Call,
    name: &RingName,
) -> Result<(), ApiError> {
    let status = foreign_keys::leader_status(admin, call, name).await?;
    for member in status.nodes.iter().filter(|node| node.member) {
        let node = convert::node_id("node", &member.node_id)?;
        match status.node_load.get(&member.node_id) {
            Some(load) if load.doubling_empties_store => {
                return Err(ApiError::EmptiesStore { node });
            }
            None if crate::health::is_presumed_up(member) => {
                return Err(ApiError::NodesReconnecting(node));
            }
            Some(_) | None => {}
        }
    }
    Ok(())
}

pub(super) fn pin(request: &v1::PinRequest) -> Decoded {
    let change = checked(Planned::Pin(v1::PlannedPin {
        node: request.node.clone(),
        slots: request.slots.clone(),
        owner: request.owner,
    }))?;
    Ok(change_command(change, None, request.expected_layout_epoch))
}

pub(super) fn unpin(request: &v1::UnpinRequest) -> Decoded {
    check_exclusive(("slots", !request.slots.is_empty()), ("all", request.all))?;
    let change = checked(Planned::Unpin(v1::PlannedUnpin {
        all: false,
        node: request.node.clone(),
        slots: request.slots.clone(),
    }))?;
    Ok(change_command(change, None, request.expected_layout_epoch))
}

pub(super) fn pause(request: &v1::BrakeRequest) -> Decoded {
    let reason = brake_reason(request)?;
    Ok(RingCommand::Pause { reason })
}

pub(super) fn hold(request: &v1::BrakeRequest) -> Decoded {
    let reason = brake_reason(request)?;
    Ok(RingCommand::Hold { reason })
}

fn brake_reason(request: &v1::BrakeRequest) -> Result<Option<String>, ApiError> {
    check_exclusive(
        ("reason", request.reason.is_some()),
        ("release", request.release),
    )?;
    Ok(request.reason.clone())
}

/// Refuses a field together with the flag that states its absence.
fn check_exclusive(
    (field, is_set): (&str, bool),
    (flag, is_true): (&'static str, bool),
) -> Result<(), ApiError> {
    if is_set && is_true {
        return Err(ApiError::field(
            flag,
            format!("it contradicts {field}; send only one of them"),
        ));
    }
    Ok(())
}

pub(super) fn set_liveness(request: &v1::SetLivenessRequest) -> Decoded {
    Ok(RingCommand::SetLiveness {
        suspect_ms: request.suspect_ms,
        down_ms: request.down_ms,
    })
}

pub(super) async fn set_auto_remove(
    admin: &Admin,
    call: &Call,
    request: v1::AutoRemoveRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let after_ms = request.after_ms;
    check_exclusive(("after_ms", after_ms.is_some()), ("never", request.never))?;
    let command = RingCommand::AutoRemove { after_ms };
    let (request_id, name) = admin
        .screen(call, &request.request_id, &request.ring, &command, false)
        .await?;
    if after_ms.is_some() && !request.accept {
        // A follower may not have applied the ring's creation yet.
        call.linearize(&admin.context).await?;
        let loses_state = admin.context.read_state(|state| {
            state.rings.get(&name).is_some_and(|ring| {
                ring.auto_remove_ms.is_none()
                    && ring.config.mode().kind() == RingKind::Cache
                    && ring.config.replication.rf == 1
            })
        });
        if loses_state && super::space::is_new_and_valid(admin, request_id, &name, &command) {
            return Err(ApiError::RemovalLosesState { ring: name });
        }
    }
    admin.propose(call, request_id, name, command).await
}

pub(super) fn discard_retained(request: &v1::DiscardRetainedRequest) -> Decoded {
    check_exclusive(("node", !request.node.is_empty()), ("all", request.all))?;
    let node = match request.node.as_str() {
        "" => None,
        node => Some(convert::node_id("node", node)?),
    };
    Ok(RingCommand::DiscardRetained { node })
}

pub(super) async fn bootstrap(
    admin: &Admin,
    call: &Call,
    mut request: v1::FoundRingRequest,
) -> Result<v1::MutationResponse, ApiError> {
    let request_id = request_id_of(&request.request_id)?;
    let ring = convert::ring_name("ring", &request.ring)?;
    if request.nodes.len() > MAX_MEMBERS {
        let found = request.nodes.len();
        return Err(ApiError::over_limit("nodes", found, MAX_MEMBERS));
    }
    let nodes: Vec<NodeId> = request
        .nodes
        .iter()
        .map(|node| convert::node_id("nodes", node))
        .collect::<Result<_, _>>()?;
    // The command needs the nodes' reports, which only the leader has.
    if let Place::Leader(leader) = call.place(&admin.context).await? {
        // The leader must use the ID that this server may have chosen.
        request.request_id = convert::id128_bytes(request_id.0);
        return forward!(admin, call, leader.found_ring(request), Write);
    }
    let consent = consent::of(request.accept, &request.accept_risks)?;
    if let Some(map) = request.map.take() {
        return super::import::bootstrap(
            admin,
            call,
            (request_id, ring),
            nodes,
            map,
            consent.is_given(),
        )
        .await;
    }
    // A new leader has no reports yet, so give the agents time to connect to it.
    let deadline = Instant::now() + call.leader_timeout();
    let mut passes = admin.context.streams.passes.subscribe(&ring);
    let (state, founders) = loop {
        passes.mark_unchanged();
        let found = admin.context.read_state(|state| {
            if let Some(outcome) = state.answer(request_id) {
                return Ok(Err(respond(outcome.clone(), &ring)));
            }
            let found = |reports: &mut _| {
                let now_ms = admin.context.clock.now_ms();
                founders(state, &ring, &nodes, reports, now_ms)
            };
            let founders = admin.context.streams.with_reports(&ring, found)?;
            Ok(Ok((state.with_only(&ring), founders)))
        });
        match found {
            Ok(Ok((state, founders))) => {
                let unverified = admin.context.streams.with_reports(&ring, |reports| {
                    founders
                        .iter()
                        .find_map(|founder| reports.unverified(&founder.node))
                });
                let Some(reason) = unverified else {
                    break (state, founders);
                };
                if !matches!(timeout_at(deadline, passes.changed()).await, Ok(Ok(()))) {
                    return Err(ApiError::NodeUnreachable(reason));
                }
            }
            Ok(Err(answer)) => return answer,
            Err(Rejection::NotLinked {
                silent_ms: None, ..
            }) if matches!(timeout_at(deadline, passes.changed()).await, Ok(Ok(()))) => {}
            Err(rejection) => return Err(rejection.into()),
        }
    };
    let mut found = consent::Found::new();
    let check = foreign_keys::check_bootstrap(admin, call, &ring, &state.rings[&ring], &founders);
    consent::add_foreign_keys(&mut found, check.await)?;
    let notes: Vec<_> = found
        .iter()
        .map(|(_, refusal)| refusal.to_string())
        .collect();
    let name = ring.clone();
    let (mut command, placement) = run_blocking(move || {
        let command = bootstrap_command(&state.rings[&name], founders, false)?;
        let placement = consent::placement_risk(&state, &name, command.clone());
        Ok::<_, Rejection>((command, placement))
    })
    .await??;
    if let RingCommand::Found { accept, .. } = &mut command {
        *accept = placement.is_some();
    }
    found.extend(placement);
    consent::resolve(&mut found, &consent)?;
    let mut response = admin.propose(call, request_id, ring, command).await?;
    response.notes.extend(notes);
    response.accepted_risks = risk::names(&consent::risks_in(&found));
    Ok(response)
}

pub(super) async fn list(
    admin: &Admin,
    call: &Call,
    request: v1::ListRingsRequest,
) -> Result<v1::ListRingsResponse, ApiError> {
    let mut list = match admin.place(call, request.mode).await? {
        (Place::Here, freshness) => v1::ListRingsResponse {
            rings: show_rings(admin, call, v1::RingDetail::Unspecified, freshness).await?,
            freshness: Some(freshness),
        },
        (Place::Leader(leader), _) => forward!(admin, call, leader.list_rings(request), Read)?,
    };
    list.rings.retain(|status| call.caller.covers(&status.ring));
    Ok(list)
}

pub(super) async fn get(
    admin: &Admin,
    call: &Call,
    request: v1::GetRingRequest,
) -> Result<v1::RingStatus, ApiError> {
    super::self_service::check_read(admin, call, &request.ring).await?;
    let ring = convert::ring_name("ring", &request.ring)?;
    match admin.place(call, request.mode).await? {
        (Place::Here, freshness) => show_ring(admin, &ring, freshness).await,
        (Place::Leader(leader), _) => {
            forward!(admin, call, leader.get_ring(request), Read)
        }
    }
}

pub(super) async fn epochs(
    admin: &Admin,
    call: &Call,
    request: v1::ListEpochsRequest,
) -> Result<v1::ListEpochsResponse, ApiError> {
    let name = convert::ring_name("ring", &request.ring)?;
    let freshness = admin.freshness(call, request.mode).await?;
    let shared = admin.context.node.shared();
    let kept = shared.read(|state, store| state.rings.get(&name).map(|_| store.epochs(&name)));
    let epochs = kept.ok_or_else(|| unknown_ring(&name))?.into_iter();
    Ok(v1::ListEpochsResponse {
        freshness: Some(freshness),
        epochs: epochs
            .map(|(generation, epoch, checksum)| {
                EpochRef {
                    generation,
                    epoch,
                    checksum,
                }
                .into()
            })
            .collect(),
    })
}

async fn show_ring(
    admin: &Admin,
    name: &RingName,
    freshness: v1::Freshness,
) -> Result<v1::RingStatus, ApiError> {
    let views: Vec<_> = admin.context.view(name).into_iter().collect();
    let limits = ListLimits::shared_by(&views);
    let mut rings = show_views(admin, views, limits, freshness).await?;
    rings.pop().ok_or_else(|| unknown_ring(name))
}

/// The status of each ring that the caller may see.
pub(super) async fn show_rings(
    admin: &Admin,
    call: &Call,
    detail: v1::RingDetail,
    freshness: v1::Freshness,
) -> Result<Vec<v1::RingStatus>, ApiError> {
    if detail == v1::RingDetail::Omitted {
        return Ok(Vec::new());
    }
    let mut views = admin.context.views();
    views.retain(|view| call.caller.covers(view.name.as_str()));
    let mut limits = ListLimits::shared_by(&views);
    if detail == v1::RingDetail::Summary {
        limits = limits.summarized();
    }
    show_views(admin, views, limits, freshness).await
}

/// The first status of an epoch walks the ring's slots, so a large one runs on a blocking thread. It does not share
/// the limit of [`run_blocking`], or it would wait for placements.
async fn show_views(
    admin: &Admin,
    views: Vec<RingView>,
    limits: ListLimits,
    freshness: v1::Freshness,
) -> Result<Vec<v1::RingStatus>, ApiError> {
    const MAX_INLINE_SLOTS: usize = 1 << 12;
    static LIMIT: Semaphore = Semaphore::const_new(8);
    let slots: usize = views
        .iter()
        .map(|view| view.ring().slots.slot_count())
        .sum();
    let context = Arc::clone(&admin.context);
    let work = move || -> Vec<v1::RingStatus> {
        let views = views.into_iter();
        views
            .map(|view| show::ring(&context, &view, limits, freshness))
            .collect()
    };
    if slots <= MAX_INLINE_SLOTS {
        return Ok(work());
    }
    let done = raft::run_limited(&LIMIT, work).await;
    done.map_err(|error| ApiError::Stopping(error.to_string()))
}

/// The settings of a new ring. Fields that are 0 or empty get their defaults.
fn config_of(request: &v1::CreateRingRequest) -> Result<RingConfig, ApiError> {
    let small = |field: &'static str, value: u32| {
        u8::try_from(value).map_err(|_| ApiError::over_limit(field, value, 255))
    };
    let kind = match request.kind.as_str() {
        "" if request.exclusive => RingKind::Cache,
        "" => RingKind::default(),
        kind => kind
            .parse()
            .map_err(|error: UnknownKind| ApiError::field("kind", error.to_string()))?,
    };
    let defaults = match Mode::of(kind, request.exclusive, request.external) {
        Mode::External => RingConfig {
            slot_bits: 8,
            replication: Replication { rf: 1, w: 1, r: 1 },
            soak_ms: 0,
            ..RingConfig::default()
        },
        Mode::Durable => RingConfig::default(),
        // During the soak, a drained service forwards the requests of routers that lag.
        Mode::Exclusive => RingConfig {
            replication: Replication { rf: 1, w: 1, r: 1 },
            soak_ms: 10_000,
            grace_ms: 0,
            warm_up: WarmUp::Time { time_ms: 600_000 },
            safety_window_ms: Some(10_000),
            ..RingConfig::default()
        },
        // A cache can afford to lose data, so by default it has no soak or grace period.
        Mode::Cache => RingConfig {
            soak_ms: 0,
            grace_ms: 0,
            warm_up: WarmUp::Time {
                time_ms: DEFAULT_WARM_UP_MS,
            },
            ..RingConfig::default()
        },
    };
    let or = |value: u8, default: u8| if value == 0 { default } else { value };
    let layout = Some(request.layout.as_str()).filter(|name| !name.is_empty());
    let strategy = layout::strategy(defaults.strategy, layout, request.tokens)?;
    let default_rf = match strategy {
        Strategy::Jump => 1,
        _ => defaults.replication.rf,
    };
    let rf = or(small("rf", request.rf)?, default_rf);
    let majority = rf / 2 + 1;
    Ok(RingConfig {
        slot_bits: or(small("slot_bits", request.slot_bits)?, defaults.slot_bits),
        hash: if request.hash.is_empty() {
            HashName::default()
        } else {
            request.hash.parse::<HashName>()?
        },
        seed: request.seed,
        replication: Replication {
            rf,
            w: or(small("w", request.w)?, majority),
            r: or(small("r", request.r)?, majority),
        },
        soak_ms: request.soak_ms.unwrap_or(defaults.soak_ms),
        grace_ms: request.grace_ms.unwrap_or(defaults.grace_ms),
        kind,
        warm_up: request
            .warm_up
            .as_ref()
            .map_or(Ok(defaults.warm_up), warm_up_of)?,
        serve_when_isolated: request.serve_when_isolated.unwrap_or(true),
        safety_window_ms: request.safety_window_ms.or(defaults.safety_window_ms),
        exclusive: request.exclusive,
        external: request.external,
        liveness: defaults.liveness,
        hash_tags: request.hash_tags(),
        strategy,
    })
}

fn warm_up_of(message: &v1::WarmUp) -> Result<WarmUp, ApiError> {
    let (limit_ms, found) = (message.limit_ms(), message.hit_ratio_permille);
    if found == 0 {
        return Ok(WarmUp::Time { time_ms: limit_ms });
    }
    let hit_ratio_permille = u16::try_from(found)
        .map_err(|_| ApiError::over_limit("warm_up.hit_ratio_permille", found, 1_000))?;
    Ok(WarmUp::HitRatio {
        hit_ratio_permille,
        limit_ms,
    })
}
