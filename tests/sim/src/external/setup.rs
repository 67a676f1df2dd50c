//! Starts the hosts, and bootstraps the ring.

use std::time::Duration;

use annulus_proto::v1;

use super::{
    SLOT_BITS, client,
    driver::{Driver, Result},
    elections, mover, reporter,
};

const GRACE_MS: u64 = 5_000;
const ZONES: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The ring of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Setup {
    pub rf: u32,
    /// Whether the members share one zone for each replica. Otherwise each has its own.
    pub is_zoned: bool,
    pub has_tokens: bool,
    pub movers: u64,
}

impl Setup {
    pub fn initial_members(self) -> usize {
        match self.is_zoned {
            true => self.rf as usize / 2 + 5,
            false => 5,
        }
    }
}

impl Driver {
    pub fn start(&mut self, setup: Setup) -> Result {
        self.setup = setup;
        self.world.say(&format!("an external ring: {setup:?}"));
        (0..3).for_each(|_| self.world.add_server());
        self.add_operator();
        for _ in 0..setup.movers {
            let (admin, shared) = (self.world.admin_config(), self.shared.clone());
            self.world
                .add_program(move |plan| mover::run(plan, admin.clone(), shared.clone()));
        }
        self.bootstrap()?;
        for latency in [2, 200].map(Duration::from_millis) {
            let shared = self.shared.clone();
            self.world
                .add_program(move |plan| client::run(plan, latency, shared.clone()));
        }
        let (admin, shared) = (self.world.admin_config(), self.shared.clone());
        self.world
            .add_program(move |plan| reporter::run(plan, admin.clone(), shared.clone()));
        let shared = self.shared.clone();
        self.world
            .add_program(move |plan| elections::run(plan, shared.clone()));
        self.settle()
    }

    fn bootstrap(&mut self) -> Result {
        let Setup { rf, has_tokens, .. } = self.setup;
        if has_tokens {
            self.drew("tokens layout");
        }
        let servers = Vec::from_iter((1..).zip(self.world.control()));
        self.call("init", async move |admin, _| {
            admin.client.init_cluster(servers.clone()).await
        })?;
        self.call("create", async move |admin, request_id| {
            let request = v1::CreateRingRequest {
                request_id,
                ring: admin.ring.to_string(),
                external: true,
                slot_bits: SLOT_BITS,
                rf,
                grace_ms: Some(GRACE_MS),
                layout: if has_tokens { "tokens" } else { "slots" }.to_owned(),
                ..Default::default()
            };
            admin.client.create_ring(request).await
        })?;
        for index in 0..self.setup.initial_members() {
            self.add_node(self.setup.is_zoned.then(|| ZONES[index % rf as usize]))?;
        }
        self.call("bootstrap", async |admin, request_id| {
            let request = v1::FoundRingRequest {
                request_id,
                ring: admin.ring.to_string(),
                ..Default::default()
            };
            admin.client.found_ring(request).await.map(drop)
        })
    }
}
