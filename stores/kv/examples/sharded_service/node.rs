//! The server side: an ordinary tonic service behind the agent's guard.

use std::{error::Error, path::Path, sync::Arc};

use annulus_agent::{Agent, AgentConfig, Intent, grpc::Guarded};
use annulus_client::Dial;
use annulus_kv::store::Store;
use annulus_ring::{Endpoint, RingName, Weight};
use tonic::{Request, Response, Status, transport::server::TcpIncoming};

use crate::pb::{
    GreetRequest, GreetResponse,
    greeter_server::{Greeter, GreeterServer},
};

struct Service {
    node: String,
}

#[tonic::async_trait]
impl Greeter for Service {
    /// Runs only on the key's current owner.
    async fn greet(
        &self,
        request: Request<GreetRequest>,
    ) -> Result<Response<GreetResponse>, Status> {
        Ok(Response::new(GreetResponse {
            message: format!("hello, {}", request.get_ref().name),
            node: self.node.clone(),
        }))
    }
}

/// Starts a node and waits until it has registered with the control plane.
pub async fn start(
    servers: &[Endpoint],
    ring: &RingName,
    node: &str,
    dir: &Path,
) -> Result<Agent, Box<dyn Error>> {
    let incoming = TcpIncoming::bind("127.0.0.1:0".parse()?)?.with_nodelay(Some(true));
    let endpoint = incoming.local_addr()?.to_string().parse()?;
    let config = AgentConfig::new(
        dir.join("agent"),
        ring.clone(),
        node.parse()?,
        endpoint,
        "z1".parse()?,
        Weight::new(100).ok_or("invalid weight")?,
        servers.to_vec(),
    );
    // The greeter has no data, so it uses an empty `kv` store. A service with data passes its
    // own `RangeStore` here.
    let agent = Agent::start(config, Arc::new(Store::open(dir)?))?;

    let service = GreeterServer::new(Service {
        node: node.to_owned(),
    });
    let guarded =
        Guarded::new(service, agent.guard(), |_method| Intent::Write).forwarding(Dial::default());
    let server = annulus_client::grpc::server()
        .add_service(guarded)
        .add_service(agent.peer_service());
    tokio::spawn(server.serve_with_incoming(incoming));

    agent
        .watch_status()
        .wait_for(|status| status.linked_to.is_some())
        .await?;
    Ok(agent)
}
