//! Server changes and `initial_cluster`, including changes while a server is unreachable.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use annulus_control_plane::{
    Config, Server, Wiring,
    config::InitialCluster,
    raft::{
        MemoryStorage, Node, Storage,
        backup::{Backup, Target},
    },
};
use annulus_proto::v1::{self, from_agent, link_client::LinkClient, mover_client::MoverClient};
use annulus_test_doubles::{
    raft_nodes::{eventually, write_ticks},
    servers::{Admin, DEADLINE, cause, channel, create, hello, until, within},
};
use futures::{StreamExt as _, stream};
use tokio::net::TcpSocket;
use tonic::{Code, Status, transport::server::TcpIncoming};

#[derive(Clone, Copy, Debug)]
enum Change {
    Add(u64),
    Remove(u64),
    Replace(u64, u64),
    SetAddress(u64),
    Transfer(u64),
}
use Change::{Add, Remove, Replace, SetAddress, Transfer};

/// Servers 1 to 6. Each has a reserved port and a disk, whether or not it runs.
struct Servers {
    ports: BTreeMap<u64, TcpSocket>,
    disks: BTreeMap<u64, MemoryStorage>,
    running: BTreeMap<u64, Server>,
    initial_cluster: Option<InitialCluster>,
}

fn bind(port: u16) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseport(true).unwrap();
    socket.bind(([127, 0, 0, 1], port).into()).unwrap();
    socket
}

impl Servers {
    fn new() -> Self {
        annulus_test_support::cluster_limit::wait_for_turn();
        Self {
            ports: (1..=6).map(|id| (id, bind(0))).collect(),
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            initial_cluster: None,
        }
    }

    /// A cluster that server 1 leads.
    async fn cluster(count: u64) -> Self {
        let mut servers = Self::new();
        for id in 1..=count {
            servers.start(id).await;
        }
        let list = (1..=count).map(|id| (id, servers.address(id).to_string()));
        servers
            .node(1)
            .init(list.collect(), DEADLINE)
            .await
            .unwrap();
        servers.run(Transfer(1)).await.unwrap();
        servers
    }

    fn address(&self, id: u64) -> SocketAddr {
        self.ports[&id].local_addr().unwrap()
    }

    fn node(&self, id: u64) -> &Node {
        self.running[&id].node()
    }

    async fn start(&mut self, id: u64) {
        let address = self.address(id);
        let config = Config {
            initial_cluster: self.initial_cluster.clone(),
            ..Config::new(id.try_into().unwrap(), address, "unused")
        };
        let disk = self.disks.entry(id).or_default().clone();
        let wiring = Wiring {
            storage: Some(Storage::Memory(disk)),
            ..Wiring::default()
        };
        let incoming =
            TcpIncoming::from(bind(address.port()).listen(64).unwrap()).with_nodelay(Some(true));
        let server = Server::start_on(config, wiring, incoming, address).await;
        self.running.insert(id, server.unwrap());
    }

    async fn stop(&mut self, id: u64) {
        self.running.remove(&id).unwrap().shutdown().await;
    }

    async fn wipe(&mut self, id: u64) {
        self.stop(id).await;
        self.disks.remove(&id);
        self.start(id).await;
    }

    async fn send(&self, to: u64, change: Change) -> Result<v1::ServerChangeResponse, Status> {
        let mut admin = Admin::new(channel(&self.address(to).to_string()));
        let (Add(id) | Remove(id) | Replace(_, id) | SetAddress(id) | Transfer(id)) = change;
        let endpoint = self.address(id).to_string();
        let response = match change {
            Add(_) => {
                admin
                    .add_server(v1::AddServerRequest { id, endpoint })
                    .await
            }
            Remove(_) => admin.remove_server(v1::RemoveServerRequest { id }).await,
            Replace(old_id, _) => {
                admin
                    .replace_server(v1::ReplaceServerRequest {
                        old_id,
                        id,
                        endpoint,
                    })
                    .await
            }
            SetAddress(_) => {
                admin
                    .set_server_address(v1::SetServerAddressRequest { id, endpoint })
                    .await
            }
            Transfer(_) => {
                admin
                    .transfer_leadership(v1::TransferLeadershipRequest { id })
                    .await
            }
        };
        Ok(response?.into_inner())
    }

    /// Sends the request once, through the first server that knows a leader. Returns the response or the
    /// error reason.
    async fn step(&self, change: Change) -> Result<v1::ServerChangeResponse, String> {
        until("a response", || async {
            let to = self
                .running
                .keys()
                .find(|id| self.node(**id).standing().leader.is_some())?;
            match self.send(*to, change).await {
                Err(status)
                    if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) =>
                {
                    None
                }
                response => Some(response.map_err(|status| cause(&status).0)),
            }
        })
        .await
    }

    /// Completes the change and returns the voters.
    async fn run(&self, change: Change) -> Result<Vec<u64>, String> {
        until("the change", || async {
            let response = self.step(change).await;
            response
                .map(|response| response.done.then_some(response.voters))
                .transpose()
        })
        .await
    }

    /// Leaves `id` a learner, because its disk takes longer than one call waits.
    async fn add_slow_learner(&mut self, id: u64) {
        self.start(id).await;
        self.disks[&id].set_sync(Duration::from_millis(1_200));
        let response = self.step(Add(id)).await.unwrap();
        assert_eq!((response.done, response.learners), (false, vec![id]));
        assert!(response.waiting_for.contains("catch up"));
        self.disks[&id].set_sync(Duration::ZERO);
    }
}

#[tokio::test]
async fn an_agent_learns_of_a_new_server_without_sending_a_heartbeat() {
    let mut servers = Servers::cluster(1).await;
    let both = [1, 2].map(|id| servers.address(id).to_string());
    let mut admin = Admin::new(channel(&both[0]));
    admin.create_ring(create("r")).await.unwrap();
    let message = Some(from_agent::Message::Hello(hello("a")));
    let outbound = stream::iter([v1::FromAgent { message }]).chain(stream::pending());
    let opened = LinkClient::new(channel(&both[0])).open(outbound).await;
    let mut inbound = opened.unwrap().into_inner();
    let mut next_list = async || loop {
        let message = within("a list", inbound.message()).await.unwrap();
        if let Some(origin) = message.expect("an open stream").origin {
            return origin.servers;
        }
    };
    assert_eq!(next_list().await, both[..1]);

    servers.start(2).await;
    servers.run(Add(2)).await.unwrap();
    assert_eq!(next_list().await, both);
}

#[tokio::test]
async fn a_mover_that_waits_for_a_task_learns_of_a_new_server() {
    let mut servers = Servers::cluster(1).await;
    let both = [1, 2].map(|id| servers.address(id).to_string());
    let ring = v1::CreateRingRequest {
        ring: "x".to_owned(),
        external: true,
        ..Default::default()
    };
    let mut admin = Admin::new(channel(&both[0]));
    admin.create_ring(ring).await.unwrap();
    servers.start(2).await;
    let claim = v1::ClaimTaskRequest {
        ring: "x".to_owned(),
        wait_ms: 4_000,
        known_servers: both[..1].to_vec(),
        ..Default::default()
    };
    let mut mover = MoverClient::new(channel(&both[0]));
    let (claimed, added) = tokio::join!(mover.claim_task(claim), servers.run(Add(2)));
    added.unwrap();
    let claimed = claimed.unwrap().into_inner();
    assert_eq!((claimed.task, claimed.servers), (None, both.to_vec()));
}

#[tokio::test]
async fn the_only_server_is_replaced_and_its_id_is_never_reused() {
    let mut servers = Servers::cluster(1).await;
    assert_eq!(servers.run(Remove(1)).await.unwrap_err(), "QuorumAtRisk");
    assert_eq!(servers.run(Remove(5)).await.unwrap_err(), "UnknownServer");
    assert_eq!(servers.run(Replace(1, 1)).await.unwrap_err(), "BadField");
    servers.start(2).await;
    for change in [Replace(1, 2), Replace(1, 2), Add(2), Remove(1)] {
        assert_eq!(servers.run(change).await.unwrap(), [2], "{change:?}");
    }
    servers.wipe(1).await;
    assert_eq!(servers.run(Add(1)).await.unwrap_err(), "ServerIdUsed");
    write_ticks(servers.node(2), 1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lost_server_is_replaced_at_its_address_without_risking_quorum() {
    let mut servers = Servers::cluster(3).await;
    servers.wipe(3).await;
    assert_eq!(servers.run(Remove(2)).await.unwrap_err(), "QuorumAtRisk");
    for change in [Add(3), Transfer(3), Add(4)] {
        assert_eq!(servers.run(change).await.unwrap_err(), "ServerNotReady");
    }
    let alone = [(3, servers.address(3).to_string())].into();
    let error = servers.node(3).init(alone, DEADLINE).await.unwrap_err();
    assert!(error.to_string().contains("already belongs"), "{error}");

    servers.stop(3).await;
    servers.ports.insert(4, bind(servers.address(3).port()));
    servers.start(4).await;
    assert_eq!(servers.run(Add(4)).await.unwrap_err(), "ServerAddressUsed");
    assert_eq!(servers.run(Replace(3, 4)).await.unwrap(), [1, 2, 4]);
    servers.stop(2).await;
    write_ticks(servers.node(4), 1).await;
}

#[tokio::test]
async fn a_server_that_was_replaced_cannot_be_replaced_by_another_one() {
    let mut servers = Servers::cluster(2).await;
    servers.start(3).await;
    servers.start(4).await;
    assert_eq!(servers.run(Replace(2, 3)).await.unwrap(), [1, 3]);
    let status = servers.send(1, Replace(2, 4)).await.unwrap_err();
    assert_eq!(cause(&status).0, "ServerNotReady");
    let told = "server 3 has already replaced it";
    assert!(status.message().contains(told), "{status}");
    assert_eq!(servers.run(Replace(2, 3)).await.unwrap(), [1, 3]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_dead_learner_does_not_count_towards_quorum() {
    let mut servers = Servers::cluster(3).await;
    servers.add_slow_learner(4).await;
    assert_eq!(
        servers.run(Transfer(4)).await.unwrap_err(),
        "ServerNotReady"
    );
    servers.stop(4).await;
    servers.stop(3).await;
    write_ticks(servers.node(1), 1).await;
    let response = servers.step(Remove(4)).await.unwrap();
    assert_eq!(
        (response.voters, response.learners),
        (vec![1, 2, 3], vec![])
    );
}

#[tokio::test]
#[ignore = "slow"]
async fn the_next_leader_finishes_adding_a_server() {
    let mut servers = Servers::cluster(3).await;
    servers.add_slow_learner(4).await;
    servers.stop(1).await;
    assert_eq!(servers.run(Add(4)).await.unwrap(), [1, 2, 3, 4]);
}

#[tokio::test]
async fn the_leader_replicates_to_a_new_address() {
    let mut servers = Servers::cluster(3).await;
    servers.stop(3).await;
    let _old_port = servers.ports.insert(3, bind(0));
    assert_eq!(
        servers.run(SetAddress(3)).await.unwrap_err(),
        "ServerNotReady"
    );
    servers.start(3).await;
    assert_eq!(servers.run(Add(3)).await.unwrap_err(), "ServerIdUsed");
    servers.run(SetAddress(3)).await.unwrap();
    servers.node(3).linearize(DEADLINE).await.unwrap();
}

#[tokio::test]
async fn servers_of_another_cluster_or_from_before_a_restore_cannot_join() {
    let mut servers = Servers::cluster(1).await;
    let backup = Backup::of(servers.node(1)).unwrap();
    let target = Target {
        storage: Storage::Memory(servers.disks.entry(2).or_default().clone()),
        server_id: 2,
        advertise: servers.address(2).to_string(),
        now_ms: 1_900_000_000_000,
    };
    backup.restore(&target).unwrap();
    servers.start(2).await;
    servers.start(3).await;
    let alone = [(3, servers.address(3).to_string())].into();
    servers.node(3).init(alone, DEADLINE).await.unwrap();
    for (id, reason) in [(2, "was restored"), (3, "belongs to cluster")] {
        let status = servers.send(1, Add(id)).await.unwrap_err();
        assert!(status.message().contains(reason), "{status}");
    }
    servers.stop(1).await;
    servers.stop(3).await;
    servers.start(4).await;
    assert_eq!(servers.run(Add(4)).await.unwrap(), [2, 4]);
}

#[tokio::test]
#[ignore = "waits for several bootstrap attempts"]
async fn initial_cluster_bootstraps_once_even_after_a_wipe() {
    let with_listed = async |count| {
        let mut servers = Servers::new();
        let list: Vec<_> = (1..=count)
            .map(|id| format!("{id}={}", servers.address(id)))
            .collect();
        servers.initial_cluster = Some(list.join(",").parse().unwrap());
        for id in 1..=3 {
            servers.start(id).await;
        }
        eventually("a cluster ID", || {
            servers.node(1).shared().read(|state, _| state.cluster_id)
        })
        .await;
        servers.run(Add(2)).await.unwrap();
        assert_eq!(servers.run(Add(3)).await.unwrap(), [1, 2, 3]);

        servers.wipe(1).await;
        // Each refusal takes as long as one bootstrap attempt.
        for _ in 0..2 {
            assert_eq!(servers.run(Remove(2)).await.unwrap_err(), "QuorumAtRisk");
        }
        assert!(!servers.node(1).standing().initialised());
    };
    tokio::join!(with_listed(1), with_listed(3));
}
