//! An application: follows the ring, and sends each call to the node that serves its key.

use annulus_shard::client::{
    Client, Router, RouterConfig,
    grpc::{RingChannel, RouteBy},
};
use tonic::{Request, Status};

use crate::api::{Keys, counter_client::CounterClient};

/// The counters of a whole ring.
#[derive(Clone)]
pub struct Counters(CounterClient<RingChannel>);

impl Counters {
    /// Routes by the snapshots of `client`.
    pub fn new(client: Client) -> Self {
        let router = Router::new(client, RouterConfig::default());
        let counter = CounterClient::new(RingChannel::new(router));
        Self(counter)
    }

    /// Sends the calls through `channel`.
    pub fn over(channel: RingChannel) -> Self {
        Self(CounterClient::new(channel))
    }

    /// Adds one to a counter, and returns its new value.
    pub async fn add(&mut self, key: &str) -> Result<u64, Status> {
        let reply = self.0.add(request(key)).await?.into_inner();
        Ok(reply.counts.into_iter().sum())
    }

    /// Reads a counter.
    pub async fn get(&mut self, key: &str) -> Result<u64, Status> {
        let reply = self.0.get(request(key)).await?.into_inner();
        Ok(reply.counts.into_iter().sum())
    }
}

fn request(key: &str) -> Request<Keys> {
    let keys = vec![key.to_owned()];
    let mut request = Request::new(Keys { keys });
    request
        .extensions_mut()
        .insert(RouteBy::owner_of(key.to_owned()));
    request
}

/// Prints a line whenever the members or their states change.
pub async fn print_members(client: Client) {
    let (mut epochs, mut printed) = (client.epochs(), Vec::new());
    loop {
        if let Some(snapshot) = client.snapshot() {
            let members = snapshot.members().iter();
            let states: Vec<_> = members
                .map(|member| format!("{} {}", member.node_id, member.state.as_str()))
                .collect();
            if states != printed {
                let (epoch, checksum) = (snapshot.epoch(), snapshot.checksum().to_string());
                println!(
                    "epoch {epoch}, checksum {checksum:.8}: {}",
                    states.join(", ")
                );
                printed = states;
            }
        }
        // The client keeps the sender alive.
        let _ = epochs.changed().await;
    }
}
