//! What ops tooling does: creates the ring, joins and drains nodes, and runs a mover.

use annulus_shard::{
    BoxError, ShardMover,
    client::{AdminClient, Dial, v1},
    mover::{Config, Mover},
};

type Result<T = ()> = std::result::Result<T, BoxError>;

/// Changes one ring.
pub struct Ops {
    /// Retries on other servers with the same request ID, so each change happens once.
    pub admin: AdminClient,
    /// The ring's name.
    pub ring: String,
}

impl Ops {
    /// Creates the ring, and divides its slots among `nodes`, which are names and addresses.
    pub async fn create(&self, nodes: &[(String, String)]) -> Result {
        let create = v1::CreateRingRequest {
            ring: self.ring.clone(),
            external: true,
            hash_tags: Some(true),
            slot_bits: 8,
            rf: 1,
            ..Default::default()
        };
        self.admin.create_ring(create).await?;
        for (node, address) in nodes {
            self.declare(node, address).await?;
        }
        let bootstrap = v1::FoundRingRequest {
            ring: self.ring.clone(),
            nodes: nodes.iter().map(|(node, _)| node.clone()).collect(),
            ..Default::default()
        };
        self.admin.found_ring(bootstrap).await?;
        Ok(())
    }

    /// Joins a running node, and waits until it has its slots.
    pub async fn join(&self, node: &str, address: &str) -> Result {
        self.declare(node, address).await?;
        let join = v1::JoinNodeRequest {
            ring: self.ring.clone(),
            node: node.to_owned(),
            ..Default::default()
        };
        self.wait(self.admin.join_node(join).await?.change_id).await
    }

    /// Moves a node's slots to the others, and waits for that.
    pub async fn drain(&self, node: &str) -> Result {
        let drain = v1::DrainNodeRequest {
            ring: self.ring.clone(),
            node: node.to_owned(),
            ..Default::default()
        };
        self.wait(self.admin.drain_node(drain).await?.change_id)
            .await
    }

    /// Performs the ring's moves, as `annulus mover` does.
    pub async fn move_slots(&self) -> Result {
        let config = Config::new(self.ring.parse()?, "counter-ops".to_owned());
        let mover = Mover::new(self.admin.clone(), config, ShardMover::new(Dial::default()));
        Ok(mover.run(std::future::pending()).await?)
    }

    async fn declare(&self, node: &str, address: &str) -> Result {
        let declare = v1::DeclareNodeRequest {
            ring: self.ring.clone(),
            node: node.to_owned(),
            address: address.to_owned(),
            zone: "z1".to_owned(),
            ..Default::default()
        };
        self.admin.declare_node(declare).await?;
        Ok(())
    }

    async fn wait(&self, id: u64) -> Result {
        let change = self.admin.wait_change(&self.ring.parse()?, id).await?;
        match change.state() {
            v1::ChangeState::Done => Ok(()),
            state => Err(format!("change {id} ended as {state:?}: {}", change.reason).into()),
        }
    }
}
