//! The settings of the admin client.

use std::time::Duration;

use annulus_ring::Endpoint;

use crate::{dial::Dial, error::ConfigError};

/// Settings of an [`AdminClient`](super::AdminClient).
#[derive(Clone, Debug)]
pub struct AdminConfig {
    /// Servers of the control plane, in any order.
    pub endpoints: Vec<Endpoint>,
    /// How to connect to the servers.
    pub dial: Dial,
    /// Timeout of one call, including all attempts. Default 10 s. A higher value outlasts longer
    /// elections, but delays the error when the cluster is down.
    pub deadline: Duration,
    /// Timeout of one attempt on one server. Default 5 s, because the server itself waits for elections
    /// and for the Raft commit.
    pub try_timeout: Duration,
    /// Hedging delay: how long to wait for one server before also calling the next. Default 500 ms. A
    /// lower value bypasses an unresponsive server sooner, but duplicates more calls.
    pub patience: Duration,
    /// Initial and maximum backoff after every server has failed. Default 100 ms and 1 s. During an
    /// election the backoff starts at half the initial value and grows more slowly.
    pub pause: (Duration, Duration),
    /// RNG seed for request IDs, jitter and endpoint order. Only for deterministic simulations.
    pub seed: Option<u64>,
}

impl AdminConfig {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(endpoints: Vec<Endpoint>) -> Self {
        Self {
            endpoints,
            dial: Dial::default(),
            deadline: Duration::from_secs(10),
            try_timeout: Duration::from_secs(5),
            patience: Duration::from_millis(500),
            pause: (Duration::from_millis(100), Duration::from_secs(1)),
            seed: None,
        }
    }

    /// Checks that the settings are usable.
    ///
    /// # Errors
    /// [`ConfigError`], which names the setting.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.endpoints.is_empty() {
            return Err(ConfigError::NoEndpoints);
        }
        for endpoint in &self.endpoints {
            self.dial.check(endpoint)?;
        }
        let setting = |setting, why| Err(ConfigError::Setting { setting, why });
        if self.deadline.is_zero() || self.try_timeout.is_zero() {
            return setting("deadline and try_timeout", "must be greater than zero");
        }
        if self.pause.0.is_zero() {
            return setting("pause", "zero would be a busy loop while servers are down");
        }
        Ok(())
    }
}
