//! Converts admin API responses into views.

use annulus_control_plane::health;
use annulus_proto::{convert, v1};

use crate::{
    input::slots,
    output::{
        hints,
        views::{
            BalanceView, BatchView, ChangeKind, ChangeState, ChangeView, ClusterView,
            EpochCountView, FreshnessView, Health, Liveness, NodeState, NodeView, PinView,
            RepartitionView, RingSkewView, RingView, ServerView, TransitionView, WarmUpView,
        },
    },
};

impl From<v1::Freshness> for FreshnessView {
    fn from(freshness: v1::Freshness) -> Self {
        Self {
            server_id: freshness.server_id.into(),
            applied_index: freshness.applied_index.into(),
            linearizable: freshness.linearizable,
            age_ms: freshness.age_ms.into(),
        }
    }
}

impl From<v1::ClusterStatus> for ClusterView {
    fn from(status: v1::ClusterStatus) -> Self {
        let led = status.leader_id != 0;
        let server = |server: v1::cluster_status::Server| ServerView {
            id: server.id.into(),
            endpoint: server.endpoint,
            voter: server.voter,
            matched_index: server.matched_index.map(Into::into),
            heard_ms_ago: server.heard_ms_ago.map(Into::into),
            probe_timed_out: server.probe_timed_out.unwrap_or_default(),
            trouble: server.trouble,
            diverged: server.diverged,
            tls: server.tls.map(Into::into),
        };
        Self {
            cluster_id: hex::encode(&status.cluster_id),
            freshness: status.freshness.unwrap_or_default().into(),
            leader_id: led.then(|| status.leader_id.into()),
            leader_endpoint: Some(status.leader_endpoint).filter(|endpoint| !endpoint.is_empty()),
            feature_level: status.feature_level,
            term: status.term.into(),
            last_log_index: status.last_log_index.into(),
            watchers: status.watchers,
            servers: status.servers.into_iter().map(server).collect(),
            unknown_rings: status.unknown_rings,
            rings: status.rings.into_iter().map(RingView::from).collect(),
        }
    }
}

impl From<v1::RepartitionStatus> for RepartitionView {
    fn from(status: v1::RepartitionStatus) -> Self {
        let target = status.target.unwrap_or_default();
        Self {
            hash: target.hash,
            seed: target.seed.into(),
            phase: status.phase,
            copied_percent: status.copied_percent,
            verified_percent: status.verified_percent,
            copied_bytes: status.copied_bytes.into(),
            waiting_for: status.waiting_for,
        }
    }
}

impl From<v1::RingStatus> for RingView {
    fn from(mut ring: v1::RingStatus) -> Self {
        let waits = ring
            .transition
            .iter_mut()
            .flat_map(|transition| &mut transition.waiting_for);
        let reasons = ring.changes.iter_mut().map(|change| &mut change.reason);
        hints::fill_all(waits.chain(reasons).chain(&mut ring.warnings), &ring.ring);
        let is_waiting = health::is_waiting(&ring);
        let running = Vec::from_iter(
            ring.nodes
                .iter()
                .map(|node| health::is_running(&ring, node)),
        );
        let counts = |counts: Vec<v1::EpochCount>| {
            let view = |at: v1::EpochCount| EpochCountView {
                epoch: at.epoch.into(),
                count: at.count,
            };
            counts.into_iter().map(view).collect()
        };
        let nodes = ring
            .nodes
            .into_iter()
            .zip(running)
            .map(|(node, is_running)| NodeView {
                is_running,
                load: ring.node_load.remove(&node.node_id).map(Into::into),
                ..node.into()
            });
        let balance = (ring.balance).map(|status| BalanceView::new(&ring.ring, status));
        Self {
            ring: ring.ring,
            generation: ring.generation.into(),
            epoch: ring.epoch.into(),
            layout_epoch: ring.layout_epoch.into(),
            checksum: hex::encode(&ring.checksum),
            slot_bits: ring.slot_bits,
            strategy: ring.layout,
            tokens: ring.tokens,
            transitions_left: ring.transitions_left,
            hash: ring.hash,
            hash_tags: ring.hash_tags,
            self_service: ring.self_service == Some(true),
            open_hooks: ring.open_hooks,
            unchecked_websockets: ring.unchecked_websockets,
            state_losses: Vec::from_iter(ring.state_losses.into_iter().map(|loss| {
                super::views::StateLossView {
                    node: loss.node,
                    slots: loss.slots,
                    removed: loss.removed,
                    at_ms: loss.at_ms.into(),
                }
            })),
            seed: ring.seed.into(),
            rf: ring.rf,
            w: ring.w,
            r: ring.r,
            kind: ring.kind,
            exclusive: ring.exclusive,
            external: ring.external.map(Into::into),
            warm_up: ring.warm_up.map(|warm_up| WarmUpView {
                limit_ms: warm_up.limit_ms().into(),
                hit_ratio_permille: warm_up.hit_ratio_permille,
            }),
            serve_when_isolated: ring.serve_when_isolated,
            safety_window_ms: ring.safety_window_ms.map(Into::into),
            suspect_ms: ring.suspect_ms.map(Into::into),
            down_ms: ring.down_ms.map(Into::into),
            batches: ring.batches.max(ring.wave.is_some().into()),
            converting_since_epoch: ring.converting_since_epoch.into(),
            converted_epoch: ring.converted_epoch.into(),
            repartition: ring.repartition.map(Into::into),
            soak_ms: ring.soak_ms.into(),
            recovery: ring.recovery,
            paused: ring.paused,
            held: ring.held,
            grace_ms: ring.grace_ms.into(),
            pins: ring.pins.into_iter().map(PinView::from).collect(),
            founded: ring.founded,
            nodes: nodes.collect(),
            changes: ring.changes.into_iter().map(ChangeView::from).collect(),
            transition: ring.transition.map(TransitionView::from),
            wave: ring.wave.map(BatchView::from),
            short_ranges: ring.short_ranges,
            unspread_ranges: ring.unspread_ranges,
            unavailable_ranges: ring.unavailable_ranges,
            degraded_ranges: ring.degraded_ranges,
            skew: RingSkewView {
                keys: ring.keys_skew.map(Into::into),
                bytes: ring.bytes_skew.map(Into::into),
                requests: ring.requests_skew.map(Into::into),
            },
            balance,
            retained_copies: ring.retained_copies,
            conditions: ring.conditions.into_iter().map(Into::into).collect(),
            health: Health::from_wire(ring.health),
            is_waiting,
            warnings: ring.warnings,
            watchers_at: counts(ring.watchers_at),
            nodes_at: counts(ring.nodes_at),
        }
    }
}

impl From<v1::NodeStatus> for NodeView {
    fn from(node: v1::NodeStatus) -> Self {
        let state = match (node.member, convert::member_state("state", node.state)) {
            (false, _) => NodeState::Registered,
            (true, Ok(Some(state))) => NodeState::of(state.as_str()),
            // A newer server sent a state that this CLI does not know.
            (true, Ok(None) | Err(_)) => NodeState::of("unknown"),
        };
        Self {
            state,
            is_running: false,
            is_away: health::is_away(&node),
            is_presumed_up: health::is_presumed_up(&node),
            store_reached: node.store_reached,
            unactivated: node.unactivated,
            grace_left_ms: node.grace_left_ms.map(Into::into),
            down: node.availability == i32::from(v1::Availability::Down),
            node: node.node_id,
            incarnation: node.incarnation.into(),
            zone: node.zone,
            weight: node.weight,
            endpoint: node.endpoint,
            service: node.service,
            data_loss: node.data_loss,
            problem: node.problem,
            member: node.member,
            replica_ranges: node.replica_ranges,
            owned_ranges: node.owned_ranges,
            linked: node.linked,
            ready: node.ready,
            heard_ms_ago: node.heard_ms_ago.map(Into::into),
            adopted_epoch: node.adopted_epoch.map(Into::into),
            tls: node.tls.map(Into::into),
            load: None,
            word: node.word.as_deref().map(Liveness::of),
            recovering_left_ms: node.recovering_left_ms.map(Into::into),
            maintenance_left_ms: node.maintenance_left_ms.map(Into::into),
        }
    }
}

impl From<v1::ChangeStatus> for ChangeView {
    fn from(change: v1::ChangeStatus) -> Self {
        let state = match v1::ChangeState::try_from(change.state) {
            Ok(v1::ChangeState::Queued) => ChangeState::Queued,
            Ok(v1::ChangeState::Running) => ChangeState::Running,
            Ok(v1::ChangeState::Done) => ChangeState::Done,
            Ok(v1::ChangeState::Aborted) => ChangeState::Aborted,
            Ok(v1::ChangeState::Refused) => ChangeState::Refused,
            Ok(v1::ChangeState::Unspecified) | Err(_) => ChangeState::Unknown,
        };
        Self {
            replacement: change.replacement.clone(),
            id: change.id.into(),
            kind: ChangeKind::of(&change.kind),
            node: change.node,
            about: change.about,
            state,
            reason: change.reason,
            dropped: (change.dropped.into_iter())
                .map(|(reason, count)| (reason, count.into()))
                .collect(),
            accept_command: change.accept_command,
        }
    }
}

impl From<v1::PinStatus> for PinView {
    fn from(pin: v1::PinStatus) -> Self {
        let v1::PinStatus { node, owner, slots } = pin;
        let slots = slots::to_text(&slots);
        Self { node, owner, slots }
    }
}

impl From<v1::TransitionStatus> for TransitionView {
    fn from(transition: v1::TransitionStatus) -> Self {
        Self {
            id: transition.id.into(),
            step: transition.step,
            step_name: Self::name_of(transition.step),
            changed_ranges: transition.changed_ranges,
            copies: transition.copies,
            copied: transition.copied,
            verified: transition.verified,
            copied_bytes: transition.copied_bytes.into(),
            bytes_per_second: transition.bytes_per_second.map(Into::into),
            idle_ms: transition.idle_ms.map(Into::into),
            waiting_for: transition.waiting_for.into_iter().map(blocker).collect(),
            changes: transition.changes.into_iter().map(Into::into).collect(),
            balances: transition.balances,
        }
    }
}

/// Strips the prefix "waiting for ", which the label or surrounding sentence already supplies.
fn blocker(sentence: String) -> String {
    sentence
        .strip_prefix("waiting for ")
        .map_or(sentence.clone(), str::to_owned)
}

impl From<v1::WaveStatus> for BatchView {
    fn from(batch: v1::WaveStatus) -> Self {
        Self {
            id: batch.id.into(),
            owner: batch.owner,
            successor: batch.successor,
            ranges: batch.ranges,
        }
    }
}
