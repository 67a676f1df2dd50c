//! Builds the clients of the control plane from the global options.

pub mod failure;

use std::{sync::Arc, time::Duration};

use annulus_client::{AdminClient, AdminConfig, Client, Dial};
use annulus_security::policy;

use crate::{
    exit::{Failure, Result},
    input::{Global, values},
};

impl Global {
    /// Returns a copy of these options with different endpoints and timeout.
    pub fn at(&self, endpoints: Vec<String>, timeout: Duration) -> Self {
        Self {
            endpoints,
            timeout,
            ..self.clone()
        }
    }

    /// Connection settings with the caller's credentials.
    pub fn dial(&self) -> Result<Dial> {
        self.tls.load(None).map(Dial::from)
    }

    /// A client for these options. Connects on the first call.
    pub fn admin(&self) -> Result<AdminClient> {
        self.admin_over(self.dial()?, None)
    }

    /// As [`Self::admin`], for a client that shares `dial` and its revocations with others. `backoff` replaces the
    /// default delay of the first retry.
    pub fn admin_over(&self, dial: Dial, backoff: Option<Duration>) -> Result<AdminClient> {
        let endpoints = self
            .endpoints
            .iter()
            .map(|text| values::endpoint(text.trim(), "--endpoints"))
            .collect::<Result<_>>()?;
        let defaults = AdminConfig::new(endpoints);
        let config = AdminConfig {
            deadline: self.timeout,
            // A longer --timeout must also help a single slow call.
            try_timeout: defaults.try_timeout.max(self.timeout / 2),
            dial,
            pause: (backoff.unwrap_or(defaults.pause.0), defaults.pause.1),
            ..defaults
        };
        let mut client = AdminClient::start(config)
            .map_err(|error| Failure::usage(error, "correct --endpoints or --timeout"))?
            .with_mutation_counter(Arc::clone(&self.mutations));
        if let Some(cluster_id) = self.cluster_id {
            client = client.with_cluster_id(cluster_id);
        }
        if self.checks_reads {
            client = client.with_checked_reads();
        }
        Ok(match &self.reason {
            Some(reason) => client.with_reason(reason),
            None => client,
        })
    }

    /// A client that watches `ring` in the background. Servers list it under `name`.
    pub fn watcher(&self, ring: impl std::fmt::Display, name: &str) -> Result<Client> {
        self.cached_watcher(ring, name, None)
    }

    /// As [`Self::watcher`], for a client that keeps its last snapshot in `cache_dir`.
    pub fn cached_watcher(
        &self,
        ring: impl std::fmt::Display,
        name: &str,
        cache_dir: Option<&std::path::Path>,
    ) -> Result<Client> {
        let mut builder = Client::builder(ring)
            .endpoints(&self.endpoints)
            .dial(self.dial()?)
            .name(name);
        if let Some(cluster_id) = self.cluster_id {
            builder = builder.cluster_id(cluster_id);
        }
        if let Some(dir) = cache_dir {
            builder = builder.cache_dir(dir);
        }
        builder
            .connect_lazy()
            .map_err(|error| Failure::usage(error, "correct --endpoints"))
    }

    /// Whether the caller's role may read status. A forbidden call would be logged as a denial.
    pub fn may_read_status(&self) -> bool {
        let Ok(Some(tls)) = self.tls.load(None) else {
            return true;
        };
        policy::lookup("/annulus.v1.Admin/GetRing")
            .is_some_and(|policy| policy.allows(tls.identity().role()))
    }
}
