//! Decodes agents' reports and encodes their directives.

use annulus_membership::{
    BatchId, BatchOrder, Directive, DropCounts, Held, MAX_INSTANCE_BYTES, MAX_MEMBERS, MAX_SEALED,
    MoveProgress, Report, RingState, ServiceReport, SlotReport, Spans, TransitionState,
    refill::Loss,
    reports::{Address, Comparison, Gaps, Probe, ProbeFailure, Problem, Severity},
};
use annulus_proto::{convert, v1};
use annulus_ring::{Endpoint, Epoch, NodeId, Position, SessionId, Slot};

use super::{known_slot, status::ApiError};

fn drop_counts(counts: v1::DropCounts) -> DropCounts {
    DropCounts {
        too_large: counts.too_large,
        full: counts.full,
        unreadable: counts.unreadable,
        unordered: counts.unordered,
        untracked: counts.untracked,
        purged: counts.purged,
        evicted: counts.evicted,
    }
}

/// Decodes and validates a node's report. Drops slot entries of a session that is not running, because
/// the node may not have learned yet that the session ended.
pub(super) fn report(
    ring: &RingState,
    node: &NodeId,
    message: v1::Report,
) -> Result<Report, ApiError> {
    let running = ring.transition.as_ref().map(TransitionState::session);
    let mut slots = Vec::with_capacity(message.slots.len());
    for slot in message.slots {
        let session = SessionId(slot.session);
        let known = session == SessionId(0) || Some(session) == running;
        known_slot(ring, "slots.slot", slot.slot)?;
        let decoded = slot_report(ring, node, session, slot)?;
        if known {
            slots.push(decoded);
        }
    }
    let sealed = message.sealed.into_iter().chain(message.more_sealed);
    let confirmed = message.confirmed.into_iter().chain(message.more_confirmed);
    let fenced = message.fenced_wave.into_iter().chain(message.more_fenced);
    let failovers = message.succeeded.into_iter().chain(message.more_succeeded);
    Ok(Report {
        adopted: Epoch(message.adopted_epoch),
        slots,
        sealed: decode_all(sealed, batch_positions)?,
        confirmed: decode_all(confirmed, batch_positions)?,
        busy: message
            .busy
            .map(|busy| busy.waves.into_iter().map(BatchId).collect()),
        moves: decode_all(message.moves, move_progress)?,
        retained: decode_all(&message.retained, convert::slot_set)?,
        copied_bytes: message.copied_bytes,
        free_bytes: message.free_bytes,
        reserve_bytes: message.reserve_bytes,
        full: message.full,
        held: held(message.held_bytes, message.held_keys),
        copy_bytes_per_second: message.copy_bytes_per_second,
        unheld: message.unheld_ranges,
        behind: message.behind_ranges,
        unreached: decode_all(message.unreached, unreached)?,
        fenced: fenced.map(BatchId).collect(),
        succeeded: decode_all(failovers, succeeded)?,
        hits: message.hits.map(hits).transpose()?,
        store_reset: message
            .store_reset
            .map(|reset| annulus_membership::reports::StoreReset {
                message: printable(&reset.message),
                is_loss: reset.lost,
                at_ms: reset.at_ms,
            }),
        warm_up_loss: message
            .warm_up_loss
            .map(|loss| annulus_membership::reports::WarmUpLoss {
                session: SessionId(loss.session),
                purged: loss.purged,
                skipped_entries: loss.skipped_entries,
                dropped: drop_counts(loss.dropped.unwrap_or_default()),
                rollback_dropped: drop_counts(loss.rollback_dropped.unwrap_or_default()),
            }),
        is_unchecked: message
            .lost_slots
            .as_ref()
            .is_some_and(|lost| lost.unchecked),
        gaps: message
            .lost_slots
            .as_ref()
            .and_then(|lost| Some(gaps(ring, lost.gaps.as_ref()?)))
            .unwrap_or_default(),
        loss: message.lost_slots.map(|lost| loss(ring, lost)),
        untrusted: message
            .untrusted_slots
            .into_iter()
            .map(Slot)
            .filter(|slot| slot.index() < ring.slots.slot_count())
            .collect(),
        failing: message
            .failing_peers
            .into_iter()
            .filter_map(|peer| NodeId::new(peer).ok())
            .filter(|peer| ring.members.contains_key(peer))
            .collect(),
        stalled_ms: message.stalled_ms,
        stopping_ms: message.stopping_ms,
        store_outlives_agent: message.store_outlives_agent,
        needs_copies: message.needs_copies,
        catching_up: message.catching_up,
        comparison: message.comparison.map(|comparison| Comparison {
            is_finalized: comparison.finalized,
            epoch: Epoch(comparison.epoch),
            slots_left: comparison.slots_left,
            is_ring_compared: comparison.ring_compared,
        }),
        service: service(message.service.unwrap_or_default())?,
        can_repartition: message.can_repartition,
        repartition: message.repartition.map(super::repartition::progress),
    })
}

fn gaps(ring: &RingState, gaps: &v1::ReplicaGaps) -> Gaps {
    let is_known = |slot: &Slot| slot.index() < ring.slots.slot_count();
    let slots = |numbers: &[u32]| numbers.iter().copied().map(Slot).filter(is_known).collect();
    Gaps {
        wanted: slots(&gaps.wanted),
        offered: slots(&gaps.offered),
        skipped: slots(&gaps.skipped),
        unsent: slots(&gaps.unsent),
        dropped: slots(&gaps.dropped),
        has_evicted: gaps.has_evicted,
        memory_limit: (gaps.memory_limit_bytes > 0).then_some(gaps.memory_limit_bytes),
    }
}

fn loss(ring: &RingState, lost: v1::LostSlots) -> Loss {
    let slots = lost.slots.into_iter().map(Slot);
    Loss {
        id: lost.id,
        slots: Spans::of(slots.filter(|slot| slot.index() < ring.slots.slot_count())),
    }
}

/// Decodes each item of a repeated field, and stops at the first error.
fn decode_all<I: IntoIterator, T, E, C: FromIterator<T>>(
    items: I,
    decode: impl FnMut(I::Item) -> Result<T, E>,
) -> Result<C, E> {
    items.into_iter().map(decode).collect()
}

/// A node's message, shortened and made safe to print on one line of a terminal.
pub(super) fn printable(message: &str) -> String {
    const MAX_CHARS: usize = 512;
    let safe = |c: char| if c.is_control() { ' ' } else { c };
    message.chars().take(MAX_CHARS).map(safe).collect()
}

pub(super) fn problem(problem: v1::Problem) -> Problem {
    Problem {
        severity: match problem.severity() {
            v1::problem::Severity::Unspecified | v1::problem::Severity::Warning => {
                Severity::Warning
            }
            v1::problem::Severity::Blocked if problem.occupied => Severity::Busy,
            v1::problem::Severity::Down if problem.occupied => Severity::Loading,
            v1::problem::Severity::Blocked => Severity::Blocked,
            v1::problem::Severity::Down => Severity::Down,
        },
        message: printable(&problem.message),
        data_loss: problem.data_loss.as_deref().map(printable),
    }
}

fn move_progress(message: v1::MoveReport) -> Result<(BatchId, MoveProgress), ApiError> {
    const MAX_CURSOR_BYTES: usize = 1_024;
    if let Some(cursor) = message
        .cursor
        .as_ref()
        .filter(|cursor| cursor.len() > MAX_CURSOR_BYTES)
    {
        let reason = format!(
            "{} bytes, expected at most {MAX_CURSOR_BYTES}",
            cursor.len()
        );
        return Err(ApiError::field("moves.cursor", reason));
    }
    if message.busy.len() > MAX_SEALED {
        let found = message.busy.len();
        return Err(ApiError::over_limit("moves.busy", found, MAX_SEALED));
    }
    let progress = MoveProgress {
        busy: message.busy.into_iter().map(Slot).collect(),
        grace_ms: message.grace_ms,
        cursor: message.cursor,
        took_ms: message.took_ms,
        failed: message.failed,
    };
    Ok((BatchId(message.wave), progress))
}

fn service(message: v1::ServiceReport) -> Result<ServiceReport, ApiError> {
    let found = message.restarted_as.as_ref().map_or(0, String::len);
    if found > MAX_INSTANCE_BYTES {
        return Err(ApiError::over_limit(
            "service.restarted_as",
            found,
            MAX_INSTANCE_BYTES,
        ));
    }
    Ok(ServiceReport {
        restarted_as: message.restarted_as,
        is_stateless: message.stateless,
        has_open_hooks: message.open_hooks,
        has_unchecked_websockets: message.unchecked_websockets,
    })
}

fn unreached(message: v1::Unreached) -> Result<(NodeId, String), ApiError> {
    let node = NodeId::new(message.node);
    let node = node.map_err(|error| ApiError::field("unreached.node", error.to_string()))?;
    Ok((node, message.why))
}

/// The size of a node's data, if the node reported both its bytes and its keys.
fn held(bytes: Option<u64>, keys: Option<u64>) -> Option<Held> {
    Some(Held {
        bytes: bytes?,
        keys: keys?,
    })
}

fn hits(message: v1::SessionHits) -> Result<(SessionId, u16), ApiError> {
    let found = message.permille;
    match u16::try_from(found) {
        Ok(permille) if permille <= 1_000 => Ok((SessionId(message.session), permille)),
        _ => Err(ApiError::over_limit("hits.permille", found, 1_000)),
    }
}

fn slot_report(
    ring: &RingState,
    node: &NodeId,
    session: SessionId,
    message: v1::SlotReport,
) -> Result<SlotReport, ApiError> {
    let slot = Slot(message.slot);
    let position = |position: Option<v1::Position>| position.map(Position::from);
    let mut for_gainer = None;
    let digest = match message.digest {
        None => None,
        Some(digest) => {
            // `peer` is the node that this digest is compared with. It matters only for the copy's source,
            // which has one digest for each incoming replica.
            if !digest.peer.is_empty() && is_source(ring, node, session, slot) {
                for_gainer = Some(convert::node_id("slots.digest.peer", &digest.peer)?);
            }
            let cut = convert::required("slots.digest.cut", digest.cut)?.into();
            let bytes = convert::digest("slots.digest.digest", &digest.digest)?;
            Some((cut, bytes, digest.records))
        }
    };
    Ok(SlotReport {
        slot,
        session,
        attempt: message.attempt,
        staged: message.staged,
        copied: position(message.copied),
        watermark: position(message.watermark),
        digest,
        for_gainer,
        joint: position(message.joint),
        lag: message.lag,
    })
}

/// Whether `node` is the source from which `slot` is copied in this session.
fn is_source(ring: &RingState, node: &NodeId, session: SessionId, slot: Slot) -> bool {
    let sets = ring.sets(slot);
    let source = if session == SessionId(0) {
        sets.owner()
    } else {
        sets.old.first().copied()
    };
    let source = source.and_then(|handle| ring.by_handle(handle));
    source.is_some_and(|source| source.node_id == *node)
}

fn batch_positions(message: v1::WaveReport) -> Result<(BatchId, Vec<Position>), ApiError> {
    if message.positions.len() > MAX_SEALED {
        let found = message.positions.len();
        return Err(ApiError::over_limit("positions", found, MAX_SEALED));
    }
    let positions = message.positions.into_iter().map(Position::from).collect();
    Ok((BatchId(message.wave), positions))
}

fn succeeded(message: v1::Succeeded) -> Result<(BatchId, Vec<NodeId>), ApiError> {
    if message.read.len() > MAX_MEMBERS {
        let found = message.read.len();
        return Err(ApiError::over_limit("read", found, MAX_MEMBERS));
    }
    let read = message
        .read
        .iter()
        .map(|node| convert::node_id("succeeded.read", node));
    Ok((BatchId(message.wave), read.collect::<Result<_, _>>()?))
}

/// Encodes a directive. `ring` is the state from which it was computed.
pub(super) fn directive(
    directive: Directive,
    ring: &RingState,
    level: annulus_ring::FeatureLevel,
) -> v1::Directive {
    let removals = ring.forced_removals().filter(|_| ring.config.hash_tags);
    let lost = removals.flat_map(|(_, removal)| removal.lost.slots());
    let mut batches = directive.batches.into_iter().map(batch);
    v1::Directive {
        everyone_adopted_epoch: directive.everyone_adopted.0,
        wave: batches.next(),
        more_waves: batches.collect(),
        last_wave: directive.last_batch.0,
        down_ms: ring.config.liveness.down_ms,
        waves_over: directive.batches_over.0,
        paused: directive.paused,
        service_instance: directive.service_instance,
        samples_sizes: directive.samples_sizes,
        feature_level: level.0,
        ring_compared: directive.is_ring_compared,
        accepted_loss: lost.map(|slot| slot.0).collect(),
        restart: Some(v1::RestartStatus {
            ready: directive.ready,
            may_exit: directive.may_exit,
        }),
        tombstone_grace_ms: directive.tombstone_grace_ms,
        dead: directive
            .dead
            .iter()
            .map(|handle| handle.0.into())
            .collect(),
        joint: directive
            .joint
            .into_iter()
            .map(v1::SlotPosition::from)
            .collect(),
        verify: numbers(&directive.verify),
        permits: directive
            .permits
            .iter()
            .map(|(session, slots)| convert::slot_set_message(*session, slots))
            .collect(),
        epoch: ring.epoch.0,
    }
}

fn batch(order: BatchOrder) -> v1::Wave {
    let batch = order.batch;
    v1::Wave {
        id: batch.id.0,
        owner: batch.owner.into(),
        successor: batch.successor.into(),
        slots: numbers(&batch.slots),
        sealed: order.sealed.into_iter().map(v1::Position::from).collect(),
        cursor: order.cursor,
        hold_ms: order.hold_ms,
        silent_owner: batch.intent.is_some(),
        tails: order.tails.map(|of| v1::Tails {
            of: of.into_iter().map(Into::into).collect(),
        }),
    }
}

fn numbers(slots: &[Slot]) -> Vec<u32> {
    slots.iter().map(|slot| slot.0).collect()
}

pub(super) fn probe(probe: Probe) -> v1::Probe {
    let target = |(node, endpoint): Address| v1::ProbeTarget {
        node_id: node.to_string(),
        endpoint: endpoint.to_string(),
    };
    v1::Probe {
        target: Some(target(probe.target)),
        control: probe.control.map(target),
    }
}

/// Most characters kept of a probe's error, which may quote an unknown service.
const MAX_REASON: usize = 200;

pub(super) fn probe_result(
    message: v1::ProbeResult,
) -> Result<(Address, Result<(), ProbeFailure>), ApiError> {
    let target = convert::required("target", message.target)?;
    let node = convert::node_id("target.node_id", &target.node_id)?;
    let endpoint = Endpoint::new(target.endpoint)
        .map_err(|error| ApiError::field("target.endpoint", error.to_string()))?;
    let failure = message.error.map(|error| ProbeFailure {
        reason: error.chars().take(MAX_REASON).collect(),
        confirmed: message.reached_control,
    });
    Ok(((node, endpoint), failure.map_or(Ok(()), Err)))
}
