//! Restoring the control plane from state that is older than the nodes' layout.

use std::{collections::BTreeSet, time::Duration};

use annulus_client::{AdminError, admin::Read};
use annulus_control_plane::raft::{
    MemoryStorage, Storage,
    backup::{Backup, Target},
};
use annulus_proto::v1;
use annulus_ring::Generation;
use annulus_sim::{clock::Skew, faults::Fault, net::endpoint};

use super::{
    cluster::{Cluster, HOSTS, RETRY},
    servers::add,
    simulate,
};

fn save(cluster: &mut Cluster) -> Backup {
    cluster.interrupt(HOSTS[0]);
    let bytes = cluster.call("a backup", async |admin| {
        admin.save_backup(Read::Linearizable).await
    });
    Backup::decode(&bytes).unwrap()
}

/// Runs until a random point after the set of owners has changed. Once the operator has used up its
/// spare nodes it can only change weights, so several transitions count too.
fn change_owners(cluster: &mut Cluster) {
    let before = cluster.wait("a leader", |world| world.ownership()).owners;
    let mut transitions = BTreeSet::new();
    cluster.wait("other owners", |world| {
        transitions.extend(world.progress().transition.map(|(id, _)| id));
        (world.ownership()).filter(|now| now.owners != before || transitions.len() > 5)
    });
    let writes = cluster.random.u64(..20);
    cluster.wait_for_writes(writes);
}

/// Destroys two servers and restores the backup on the first host. The third server keeps running with
/// its old Raft log.
fn restore(cluster: &mut Cluster, backup: &Backup, id: u64, clock: Skew) {
    let world = &mut cluster.world;
    cluster.destroyed.get_or_insert(world.seen.now());
    world.vacate(HOSTS[1]);
    world.servers.clear();
    let log = MemoryStorage::default();
    let target = Target {
        storage: Storage::Memory(log.clone()),
        server_id: id,
        advertise: endpoint(HOSTS[0]).to_string(),
        now_ms: u64::try_from(world.true_ms() + clock.ahead_ms).unwrap(),
    };
    backup.clone().restore(&target).unwrap();
    world.install_server(HOSTS[0], id, log);
    world.servers[0].clock.set(clock);
    world.say(&format!("RESTORED as server {id}"));

    let routing = world.held().len();
    world.add_client();
    // Wait for a fixed time and not for writes: a node that restarts now cannot serve until the ring is
    // recovered, so faults can stop all writes.
    cluster.run_for(Duration::from_secs(2));
    assert_eq!(
        cluster.world.held().len(),
        routing,
        "a new client received the outdated layout"
    );
}

/// Keeps all servers down while some nodes restart, so that they try their saved views.
fn outage(cluster: &mut Cluster) {
    let delay = Duration::from_millis(cluster.random.u64(..500));
    cluster.heal_for(delay);
    let (world, random) = (&mut cluster.world, &mut cluster.random);
    world.say("OUTAGE");
    let servers = Vec::from_iter(world.server_hosts().into_iter().map(Fault::Killed));
    servers.iter().for_each(|kill| world.begin(kill, random));
    let share = random.u8(1..=3);
    for host in world.node_hosts() {
        if random.u8(..3) < share {
            let cut = Fault::PowerCut(host);
            world.begin(&cut, random);
            world.end(&cut, random);
        }
    }
    world.run_for(Duration::from_secs(5)).unwrap();
    servers.iter().for_each(|kill| world.end(kill, random));
}

fn adopt_request(cluster: &mut Cluster, absent: Vec<String>) -> v1::AdoptRingRequest {
    v1::AdoptRingRequest {
        request_id: cluster.random.u128(..).to_be_bytes().to_vec().into(),
        ring: cluster.world.ring.to_string(),
        absent,
        ..Default::default()
    }
}

/// Recovers the ring from the nodes' layout, then lifts its pause and deletion hold. Returns the new
/// generation.
fn adopt(cluster: &mut Cluster, absent: Vec<String>) -> Generation {
    let routed = cluster.world.held().into_iter().max().unwrap();
    let (ring, expected) = (cluster.world.ring.clone(), absent.clone());
    cluster.call("the nodes' reports", async move |admin| {
        while admin.recovery(&ring).await?.absent != expected {
            tokio::time::sleep(RETRY).await;
        }
        Ok(())
    });
    let (ring, request) = (cluster.world.ring.clone(), adopt_request(cluster, absent));
    cluster.interrupt(HOSTS[0]);
    let (status, snapshot) = cluster.call("adoption", async move |admin| {
        admin.adopt_ring(request.clone()).await?;
        let status = admin.ring(&ring, Read::Linearizable).await?;
        Ok((
            status,
            admin.snapshot(&ring, None, Read::Linearizable).await?,
        ))
    });
    assert!(
        status.paused.is_some() && status.held.is_some(),
        "{status:?}"
    );
    assert!(snapshot.epoch > routed, "epoch {routed} can be reissued");
    cluster.run_for(Duration::from_secs(1));
    // A client that has found no leader stays with a leaderless server for up to a minute.
    cluster.world.vacate(HOSTS[2]);
    cluster.wait("clients to leave the old history", |world| {
        world
            .held()
            .iter()
            .all(|held| *held >= snapshot.epoch)
            .then_some(())
    });
    lift_brakes(cluster);
    snapshot.generation
}

fn lift_brakes(cluster: &mut Cluster) {
    let release = v1::BrakeRequest {
        ring: cluster.world.ring.to_string(),
        ..v1::BrakeRequest::default()
    };
    cluster.call("resume and unhold", async move |admin| {
        admin.pause_ring(release.clone()).await?;
        admin.hold_ring(release.clone()).await
    });
}

#[test]
#[ignore = "slow"]
fn restoring_a_backup_again_raises_the_generation_even_if_the_clock_is_behind() {
    simulate(|cluster| {
        let backup = save(cluster);
        let [first, second] = [(10, 0), (20, -3_600_000)].map(|(id, ahead_ms)| {
            change_owners(cluster);
            restore(
                cluster,
                &backup,
                id,
                Skew {
                    ahead_ms,
                    ..Skew::default()
                },
            );
            let generation = adopt(cluster, Vec::new());
            add(cluster, id + 1, HOSTS[1]);
            add(cluster, id + 2, HOSTS[2]);
            generation
        });
        assert!(first < second, "generation {second} followed {first}");
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_restored_from_one_server_can_add_servers_before_ring_recovery() {
    simulate(|cluster| {
        change_owners(cluster);
        let survivor = cluster.world.servers[0].log.clone();
        cluster.world.vacate(HOSTS[0]);
        if cluster.random.bool() {
            change_owners(cluster);
        }
        survivor.set_failing(false);
        let backup = Backup::from_storage(&Storage::Memory(survivor)).unwrap();
        restore(cluster, &backup, 10, Skew::default());
        add(cluster, 11, HOSTS[1]);
        add(cluster, 12, HOSTS[3]);
        adopt(cluster, Vec::new());
    });
}

#[test]
#[ignore = "slow"]
fn nodes_may_restart_without_servers_before_during_and_after_a_recovery() {
    simulate(|cluster| {
        let backup = save(cluster);
        change_owners(cluster);
        outage(cluster);
        restore(cluster, &backup, 10, Skew::default());
        outage(cluster);
        let request = adopt_request(cluster, Vec::new());
        cluster.call("adoption", async move |admin| {
            admin.adopt_ring(request.clone()).await
        });
        outage(cluster);
        cluster.world.vacate(HOSTS[2]);
        lift_brakes(cluster);
    });
}

#[test]
#[ignore = "slow"]
fn ring_recovery_without_an_owner_needs_confirmation_and_the_owner_can_return() {
    simulate(|cluster| {
        let backup = save(cluster);
        change_owners(cluster);
        let name = cluster.wait("an owner without open batches", |world| {
            let now = world.ownership()?;
            let idle = |node: &String| now.batches.iter().all(|batch| batch.owner != *node);
            now.owners.into_iter().find(idle)
        });
        cluster.heal_for(Duration::ZERO);
        // Remove the node from `world.nodes`, so that the fault schedule neither targets nor restarts it.
        let index = cluster
            .world
            .node_hosts()
            .iter()
            .position(|host| *host == name);
        let node = cluster.world.nodes.remove(index.unwrap());
        node.disk.cut(&mut cluster.random);
        cluster.world.crash(&name);
        // Let the others catch up first, because the newest view must not exist only on the absent node.
        cluster.heal_for(Duration::from_secs(3));
        restore(cluster, &backup, 10, Skew::default());

        let request = adopt_request(cluster, Vec::new());
        cluster.call("a refusal", async move |admin| {
            match admin.adopt_ring(request.clone()).await {
                Err(AdminError::Refused { name, .. }) if name == "NodesAbsent" => Ok(()),
                Err(error) => Err(error),
                Ok(response) => panic!("adopted without confirmation: {response:?}"),
            }
        });
        adopt(cluster, vec![name]);
        cluster.wait_for_writes(10);
        cluster.world.nodes.push(node);
        cluster.heal_for(Duration::ZERO);
    });
}
