//! Moves of nodes that have no leader. Only episodes and scripts that begin with `keeps-views` make them.

use annulus_ring::{NodeId, admission::Intent};

use super::{any_name, changes::quotes};
use crate::{
    client::News,
    suite::World,
    verb::{Move, Verb, Words, plain},
};

/// Enough keys to reach most slots of a test ring.
const KEYS: usize = 24;

pub const VERBS: &[Verb] = &[
    // Nodes save every view, so that they can pass it on and resume from it.
    Verb {
        name: "keeps-views",
        weight: 0,
        draw: plain,
        act: |world, _| world.keeps_views = true,
    },
    // `cuts-off [NODE..]`: these nodes, or all, lose the leader.
    Verb {
        name: "cuts-off",
        weight: 0,
        draw: any_name,
        act: |world, words| {
            for id in named(world, words) {
                world.nodes.get_mut(&id).unwrap().linked = false;
                world.reports.unlink(&id);
            }
        },
    },
    // `reboots [NODE..]`: each process starts again, reaches no leader, and loads its saved view.
    Verb {
        name: "reboots",
        weight: 0,
        draw: any_name,
        act: |world, words| {
            for id in named(world, words) {
                let node = world.nodes.get_mut(&id).unwrap();
                (node.runs, node.linked) = (true, false);
                node.forget();
                world.reports.unlink(&id);
                world.use_saved_view(&id);
            }
        },
    },
    // `asks NODE PEER`
    Verb {
        name: "asks",
        weight: 0,
        draw: |world, rng| {
            Some(format!(
                "{} {}",
                any_name(world, rng)?,
                any_name(world, rng)?
            ))
        },
        act: |world, words| {
            if let (Some(caller), Some(peer)) = (words.node(0), words.node(1)) {
                world.asks_peer(&caller, &peer);
            }
        },
    },
    // `confer [NODE..]`: these nodes reach only each other, until they have nothing more to learn.
    Verb {
        name: "confer",
        weight: 0,
        draw: plain,
        act: |world, words| {
            let group = named(world, words);
            for _ in 0..3 {
                for caller in &group {
                    group.iter().for_each(|peer| world.asks_peer(caller, peer));
                }
            }
        },
    },
    // `follows NODE`: a client with the epoch of this node reads and writes every key.
    Verb {
        name: "follows",
        weight: 0,
        draw: any_name,
        act: |world, words| {
            let node = words.node(0).and_then(|id| world.nodes.get(&id));
            if let Some(held) = node.and_then(|node| node.view.lookup.clone()) {
                world.clients[0] = Some(held);
                served_keys(world);
            }
        },
    },
    // `gives-up NODE`: the operator confirms that the node is stopped, and accepts any loss.
    Verb {
        name: "gives-up",
        weight: 0,
        draw: any_name,
        act: |world, words| {
            let Some(id) = words.node(0) else { return };
            let [lost, empty] = quotes(world, &id);
            let removal = Move::parse(&format!("remove {id}{lost}{empty} stopped=ops"));
            removal.unwrap().act(world);
        },
    },
    // The operator stops the peers that nodes have vouched for, and confirms that to those nodes.
    Verb {
        name: "confirms-stopped",
        weight: 0,
        draw: plain,
        act: |world, _| {
            let vouches = world.nodes.values_mut();
            let vouches = vouches.flat_map(|node| std::mem::take(&mut node.outage.vouches));
            for (peer, _) in vouches.collect::<Vec<_>>() {
                let peer = world.nodes.get_mut(&peer);
                if let Some(peer) = peer.filter(|peer| peer.outage.resumed.is_some()) {
                    peer.forget();
                }
            }
        },
    },
];

/// The nodes that `words` names, or all of them.
fn named(world: &World, words: Words<'_>) -> Vec<NodeId> {
    let is_named = |id: &&NodeId| {
        words.all().is_empty() || words.all().split(' ').any(|word| word == id.as_str())
    };
    world.nodes.keys().filter(is_named).cloned().collect()
}

/// Lets client 0 read and write every key without a new epoch. Returns the percentage that was served.
pub fn served_keys(world: &mut World) -> usize {
    let is_served = |key: &usize| {
        let key = format!("k{key}");
        let served = [Intent::ReadExact, Intent::Write]
            .map(|intent| world.ask(0, intent, key.as_bytes(), News::Never));
        served == [true; 2]
    };
    100 * (0..KEYS).filter(is_served).count() / KEYS
}
