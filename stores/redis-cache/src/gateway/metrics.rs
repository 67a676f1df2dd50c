//! The gateway's metrics.

use annulus_client::{Client, Dial};
use annulus_security::{Gate, Limits};
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};

type Label<T> = [(&'static str, T); 1];

/// Clones share their values.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metrics {
    pub connections: Gauge,
    pub buffer_bytes: Gauge,
    pub commands: Counter,
    pub errors: Family<Label<&'static str>, Counter>,
    pub dropped_keys: Counter,
    pub near_cache_hits: Counter,
    pub epoch: Family<Label<String>, Gauge>,
    pub usable_servers: Family<Label<String>, Gauge>,
    pub failing_servers: Family<Label<String>, Gauge>,
    pub passwords: Gauge,
    pub password_reload_failed: Gauge,
}

impl Metrics {
    /// Also has the metrics of `clients`, and of the first one's certificate.
    pub(super) fn registry(&self, clients: Vec<Client>) -> Registry {
        let mut registry = Registry::with_prefix("annulus");
        let dial = clients
            .first()
            .map(|client| client.node_dial(Dial::default()));
        let tls = dial.and_then(|dial| dial.credentials().cloned());
        Gate::new(tls, Limits::default()).register(&mut registry);
        annulus_client::Metrics::new(move || clients.clone()).register(&mut registry);
        self.register(registry.sub_registry_with_prefix("gateway"));
        registry
    }

    fn register(&self, registry: &mut Registry) {
        let all = self.clone();
        for kind in ["refused", "unavailable", "unknown", "limit", "miss"] {
            drop(all.errors.get_or_create(&[("kind", kind)]));
        }
        registry.register("connections", "Open client connections", all.connections);
        let help = "Buffered requests and replies, beyond 32 KiB per client";
        registry.register("buffer_bytes", help, all.buffer_bytes);
        registry.register("commands", "Commands received", all.commands);
        let help = "Errors that the gateway itself sent, and reads that missed instead";
        registry.register("errors", help, all.errors);
        let help = "Written keys that another server did not store, or that a RENAME may have lost";
        registry.register("dropped_keys", help, all.dropped_keys);
        let help = "Reads that the near cache answered or merged";
        registry.register("near_cache_hits", help, all.near_cache_hits);
        registry.register("epoch", "The epoch of the ring's snapshot", all.epoch);
        let help = "Servers that the gateway can use";
        registry.register("usable_servers", help, all.usable_servers);
        let help = "Servers that reject the gateway, or stay unavailable while their node is up";
        registry.register("failing_servers", help, all.failing_servers);
        registry.register(
            "passwords",
            "Passwords that clients may give",
            all.passwords,
        );
        let help = "1 if the password file is unusable";
        registry.register("password_reload_failed", help, all.password_reload_failed);
    }
}
