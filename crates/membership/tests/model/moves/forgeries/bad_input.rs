//! Bad input: invalid ring settings, wrong initial members, and addresses that are already in use.

use annulus_membership::{
    Birth, Command, Founder, MAX_TICK_MS, Registration, RingCommand, RingConfig, WarmUp,
};
use annulus_ring::{
    Availability, ClusterId, Endpoint, FeatureLevel, Incarnation, NodeId, Replication, RingKind,
    RingName,
};

use super::{Forgery, pick_of};
use crate::suite::World;

pub const FORGERIES: &[Forgery] = &[
    ("cluster-under-another-id", |_, _| {
        let cluster_id = ClusterId(8);
        Some(Command::Init { cluster_id })
    }),
    ("raise-level", |_, _| {
        let level = FeatureLevel::NEWEST;
        Some(Command::RaiseLevel { level })
    }),
    ("checkpoint", |_, _| Some(Command::Checkpoint)),
    ("tick-too-long", |_, _| {
        let elapsed_ms = MAX_TICK_MS + 1;
        Some(Command::Tick { elapsed_ms })
    }),
    ("ring-again", |world, _| {
        let config = RingConfig::default();
        Some(world.on_ring(RingCommand::Create {
            config,
            accept: true,
        }))
    }),
    ("ring-of-no-bits", |_, pick| {
        let slot_bits = [0, 19, 255][pick % 3];
        create(RingConfig {
            slot_bits,
            ..RingConfig::default()
        })
    }),
    ("ring-of-bad-quorums", |_, pick| {
        let (rf, w, r) = [(0, 1, 1), (3, 1, 1), (3, 4, 1), (4, 2, 3), (8, 5, 5)][pick % 5];
        create(RingConfig {
            replication: Replication { rf, w, r },
            ..RingConfig::default()
        })
    }),
    ("ring-of-half-a-cache", |_, _| {
        create(RingConfig {
            serve_when_isolated: false,
            ..RingConfig::default()
        })
    }),
    ("ring-of-no-window", |_, pick| {
        let (kind, window_ms) = [
            (RingKind::Durable, 4_999),
            (RingKind::Durable, 86_400_001),
            (RingKind::Cache, 60_000),
        ][pick % 3];
        create(RingConfig {
            kind,
            safety_window_ms: Some(window_ms),
            ..RingConfig::default()
        })
    }),
    ("window-of-nobody-dead", |world, pick| {
        let ring = world.ring_state()?;
        let change = *pick_of(ring.changes.keys(), pick)?;
        let awaited =
            ring.changes[&change].removal().is_some() && ring.config.safety_window_ms.is_some();
        (!awaited).then(|| world.on_ring(RingCommand::WindowRanOut { change }))
    }),
    ("ring-that-is-never-warm", |_, pick| {
        create(RingConfig {
            kind: RingKind::Cache,
            warm_up: WarmUp::HitRatio {
                limit_ms: 1_000,
                hit_ratio_permille: [0, 1_001][pick % 2],
            },
            ..RingConfig::default()
        })
    }),
    ("ring-that-is-not", |_, _| {
        let ring = RingName::new("elsewhere").ok()?;
        let command = RingCommand::Settle;
        Some(Command::Ring { ring, command })
    }),
    ("founder-of-another-life", |world, pick| {
        let ring = world.ring_state().filter(|ring| !ring.founded)?;
        let node = pick_of(world.nodes.keys(), pick)?.clone();
        let life = ring.registered(&node)?.incarnation;
        found(world, vec![(node, Incarnation(life.0 + 1))])
    }),
    ("founder-unheard-of", |world, _| {
        world.ring_state().filter(|ring| !ring.founded)?;
        let nobody = NodeId::new("nobody").ok()?;
        found(world, vec![(nobody, Incarnation(1))])
    }),
    ("founded-by-nobody", |world, _| {
        world.ring_state().filter(|ring| !ring.founded)?;
        found(world, Vec::new())
    }),
    ("founded-again", |world, pick| {
        let ring = world.ring_state().filter(|ring| ring.founded)?;
        let member = pick_of(ring.members.values(), pick)?;
        found(world, vec![(member.node_id.clone(), member.incarnation)])
    }),
    ("member-with-a-new-directory", |world, pick| {
        let ring = world.ring_state()?;
        let member = pick_of(ring.members.values(), pick)?;
        // A member whose directory was declared lost may bring a new one, so that would be no forgery.
        ring.registered(&member.node_id)
            .filter(|registration| !registration.lost)?;
        let registration = Registration {
            node: member.node_id.clone(),
            birth: Birth(u128::MAX - pick as u128),
            endpoint: member.endpoint.clone(),
            zone: member.zone.clone(),
            weight: member.weight,
        };
        Some(world.on_ring(RingCommand::Register(registration)))
    }),
    ("directory-of-a-life-that-is-over", |world, pick| {
        let ring = world.ring_state()?;
        let over = ring.roster.iter().filter_map(|(node, entry)| {
            let living = entry.registered.as_ref().map(|living| living.birth);
            let mut births = entry.births.iter().rev();
            let old = births.find(|known| Some(known.birth) != living)?;
            Some((node.clone(), old.birth))
        });
        let (node, birth) = pick_of(over, pick)?;
        let agent = &world.nodes.get(&node)?.registration;
        let registration = Registration {
            birth,
            ..agent.clone()
        };
        Some(world.on_ring(RingCommand::Register(registration)))
    }),
    ("address-of-another", |world, pick| {
        let ring = world.ring_state()?;
        let taken = pick_of(ring.members.values(), pick)?.endpoint.clone();
        let outside = ring.roster.iter().filter_map(|(node, entry)| {
            let life = entry.registered.as_ref()?.incarnation;
            (!ring.members.contains_key(node)).then_some((node.clone(), life))
        });
        let (node, incarnation) = pick_of(outside, pick)?;
        let command = RingCommand::SetEndpoint {
            node,
            incarnation,
            endpoint: taken,
        };
        Some(world.on_ring(command))
    }),
    ("address-of-another-life", |world, pick| {
        let ring = world.ring_state()?;
        let node = pick_of(ring.roster.keys(), pick)?.clone();
        let life = ring.registered(&node)?.incarnation;
        let command = RingCommand::SetEndpoint {
            node,
            incarnation: Incarnation(life.0 + 1),
            endpoint: Endpoint::new("elsewhere:1").ok()?,
        };
        Some(world.on_ring(command))
    }),
    ("set-service", |world, pick| {
        let ring = world.ring_state()?;
        let node = pick_of(ring.roster.keys(), pick / 4)?.clone();
        let current = ring.registered(&node)?.incarnation;
        Some(world.on_ring(RingCommand::SetService {
            node,
            incarnation: pick_of([current, current.next()], pick)?,
            service: pick_of([Endpoint::new("service:1").ok(), None], pick / 2)?,
        }))
    }),
    ("down-in-another-life", |world, pick| {
        let ring = world.ring_state()?;
        let member = pick_of(ring.members.values(), pick)?;
        let command = RingCommand::Availability {
            node: member.node_id.clone(),
            incarnation: Incarnation(member.incarnation.0 + 1),
            availability: Availability::Down,
            others: Vec::new(),
        };
        Some(world.on_ring(command))
    }),
];

fn create(config: RingConfig) -> Option<Command> {
    let ring = RingName::new("bent").ok()?;
    // Some of these settings are valid if the operator accepts the risk.
    let command = RingCommand::Create {
        config,
        accept: false,
    };
    Some(Command::Ring { ring, command })
}

fn found(world: &World, founders: Vec<(NodeId, Incarnation)>) -> Option<Command> {
    let founders = founders
        .into_iter()
        .map(|(node, incarnation)| Founder { node, incarnation })
        .collect();
    let command = RingCommand::Found {
        founders,
        accept: true,
        target: Vec::new(),
    };
    Some(world.on_ring(command))
}
