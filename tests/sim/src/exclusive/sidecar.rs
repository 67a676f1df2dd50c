//! A real sidecar, which calls its service over the simulated network.

use std::{
    io::ErrorKind,
    sync::atomic::{AtomicBool, Ordering},
};

use annulus_ring::Endpoint;
use annulus_sidecar::{
    AgentConfig, Error, Service, Sidecar,
    protocol::{Call, Reply},
};

use super::{
    Shared,
    wire::{self, Message, service_host},
};
use crate::net;

struct Remote {
    address: Endpoint,
    /// Whether the last hook on slots may still arrive, because it did not succeed.
    may_be_late: AtomicBool,
    shared: Shared,
}

impl Service for Remote {
    fn address(&self) -> Endpoint {
        self.address.clone()
    }

    fn needs_probe(&self) -> bool {
        false
    }

    async fn check(&self) -> Result<Option<String>, Error> {
        let instance = wire::call(&self.address, Message::Check).await?;
        Ok(Some(String::from_utf8(instance)?))
    }

    fn supports_exclusive(&self) -> bool {
        true
    }

    async fn exclusive(&self, call: Call) -> Result<Reply, Error> {
        let name = call.name().to_owned();
        let is_on_slots = !matches!(call, Call::Lease(_) | Call::Routes(_));
        let is_unfenced = is_on_slots && self.may_be_late.swap(true, Ordering::Relaxed);
        if is_unfenced && !matches!(call, Call::Attach(_)) {
            let address = &self.address;
            let violation =
                format!("FENCED: {address} got {name} after a failed hook, without an attach");
            self.shared.with(|state| state.checker.fail(violation));
        }
        let body = serde_json::to_string(&call)?;
        let reply = wire::call(&self.address, Message::Hook { name, body }).await?;
        if is_on_slots {
            self.may_be_late.store(false, Ordering::Relaxed);
        }
        Ok(serde_json::from_slice(&reply)?)
    }
}

pub(super) async fn run(config: AgentConfig, shared: Shared) -> turmoil::Result {
    std::fs::create_dir_all(&config.dir)?;
    // A simulated crash does not end the OS process, so the agent's file lock must be removed here.
    match std::fs::remove_file(config.dir.join("lock")) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        Ok(()) | Err(_) => {}
    }
    let node = config.node_id.to_string();
    let service = Remote {
        address: net::endpoint(&service_host(&node)),
        may_be_late: AtomicBool::new(true),
        shared: shared.clone(),
    };
    let sidecar = Sidecar::start_on(config, net::listen().await?, service)?;
    shared.record.say(&node, "started");
    let reason = sidecar.ended().await;
    shared.record.say(&node, &format!("ended: {reason}"));
    shared.with(|state| state.ended_sidecar = Some(node));
    Ok(())
}
