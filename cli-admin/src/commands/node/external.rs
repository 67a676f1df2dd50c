//! What operators declare about the nodes of an external ring, which run no agent.

use annulus_client::AdminClient;
use annulus_proto::v1;
use annulus_ring::{Endpoint, NodeId, RingName, Zone};
use clap::{ArgGroup, Args, Subcommand};

use crate::{
    commands::follow::Done,
    exit::Result,
    input::{
        Global,
        slots::{self, Spans},
        values::{from_one, trimmed},
    },
    output::render,
};

/// The `annulus node` commands that only an external ring accepts.
#[derive(Debug, Subcommand)]
pub enum ExternalCommand {
    /// External rings: declare a node, so that it can be bootstrapped or joined
    #[command(
        after_help = "Example:\n  annulus node add shards db1 --address db1.example:5432 --zone z1"
    )]
    Add {
        /// The node.
        #[command(flatten)]
        name: NodeName,
        /// Where clients and movers reach the node's store
        #[arg(long, value_name = "HOST:PORT", value_parser = trimmed::<Endpoint>)]
        address: Endpoint,
        /// The node's zone
        #[arg(long)]
        zone: Zone,
        /// The node's weight, which determines its share of the slots [default: its declared weight, or 100]
        #[arg(long)]
        weight: Option<u32>,
    },
    /// External rings: change a node's address, such as to that of its promoted standby
    ///
    /// The store at the new address must have all of the node's data, with its slot records. The node's
    /// moves that have not switched start again.
    #[command(
        after_help = "Example:\n  annulus node address shards db1 db1b.example:5432 --from db1.example:5432 --stopped powered-off"
    )]
    Address {
        /// The node.
        #[command(flatten)]
        name: NodeName,
        /// New address
        #[arg(value_name = "HOST:PORT", value_parser = trimmed::<Endpoint>)]
        address: Endpoint,
        /// Fail unless this is the node's current address
        #[arg(long, value_name = "HOST:PORT", value_parser = trimmed::<Endpoint>)]
        from: Endpoint,
        /// Confirm that nothing serves at the old address; the text records who checked and how
        #[arg(long, value_name = "REASON")]
        stopped: String,
    },
    /// External rings: mark a member down, so that clients try it last and its moves wait
    Down(NodeName),
    /// External rings: mark a member up again
    Up(NodeName),
    /// External rings: record that the store has made a replica the owner of slots
    ///
    /// The store must have fenced the old owner. No data moves.
    #[command(group = ArgGroup::new("which").required(true).args(["slots", "from"]))]
    #[command(
        after_help = "Example:\n  annulus node promote shards db2 --from db1 --generation 1 --epoch 41"
    )]
    Promote {
        /// The new owner.
        #[command(flatten)]
        name: NodeName,
        /// Promote it in these slots, such as 3,5-7
        #[arg(long, value_parser = slots::parse)]
        slots: Option<Spans>,
        /// Promote it in all of its slots that this member owns
        #[arg(long, value_name = "NODE")]
        from: Option<NodeId>,
        /// The epoch that `status` showed before you asked the store; fails if another owner may have been reported since
        #[arg(long, value_parser = from_one::<u64>)]
        epoch: u64,
        /// The generation that `status -o json` showed with that epoch; fails if the ring is in another [default: 1]
        #[arg(long, value_parser = from_one::<u64>)]
        generation: Option<u64>,
    },
}

/// Names a node of a ring.
#[derive(Debug, Args)]
pub struct NodeName {
    /// Ring name
    ring: RingName,
    /// Node name
    node: NodeId,
}

pub(super) async fn run(global: &Global, admin: &AdminClient, command: ExternalCommand) -> Result {
    let (response, what, name) = match command {
        ExternalCommand::Add {
            name,
            address,
            zone,
            weight,
        } => {
            let request = v1::DeclareNodeRequest {
                zone: zone.to_string(),
                weight,
                ..name.at(&address)
            };
            (
                admin.declare_node(request).await?,
                format!("declared at {address}"),
                name,
            )
        }
        ExternalCommand::Address {
            name,
            address,
            from,
            stopped,
        } => {
            let request = v1::DeclareNodeRequest {
                old_address: Some(from.to_string()),
                stopped: Some(stopped),
                ..name.at(&address)
            };
            (
                admin.declare_node(request).await?,
                format!("now at {address}"),
                name,
            )
        }
        ExternalCommand::Down(name) => (name.mark(admin, true).await?, "marked down".into(), name),
        ExternalCommand::Up(name) => (name.mark(admin, false).await?, "marked up".into(), name),
        ExternalCommand::Promote {
            name,
            slots,
            from,
            epoch,
            generation,
        } => {
            let request = v1::SetOwnerRequest {
                request_id: admin.request_id(),
                ring: name.ring.to_string(),
                node: name.node.to_string(),
                slots: slots.unwrap_or_default().0,
                from: from.map(|node| node.to_string()).unwrap_or_default(),
                expected_term: epoch,
                expected_generation: generation.unwrap_or(0),
            };
            (admin.set_owner(request).await?, "promoted".into(), name)
        }
    };
    let what = format!("{} is {what}", name.node);
    render::print(global.output, &Done::new(&name.ring, what, &response))
}

impl NodeName {
    fn at(&self, address: &Endpoint) -> v1::DeclareNodeRequest {
        v1::DeclareNodeRequest {
            ring: self.ring.to_string(),
            node: self.node.to_string(),
            address: address.to_string(),
            ..Default::default()
        }
    }

    async fn mark(&self, admin: &AdminClient, down: bool) -> Result<v1::MutationResponse> {
        let request = v1::SetAvailabilityRequest {
            request_id: admin.request_id(),
            ring: self.ring.to_string(),
            node: self.node.to_string(),
            down: Some(down),
        };
        Ok(admin.set_availability(request).await?)
    }
}
