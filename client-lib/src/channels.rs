//! Connections to data nodes: one channel an endpoint, made at its first use.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use annulus_ring::Endpoint;
use tonic::transport::Channel;

use crate::dial::{Dial, DialError};

/// Channels kept; beyond that the whole table is begun anew, which costs reconnecting.
const KEPT: usize = 4_096;

/// One channel per endpoint. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Channels {
    dial: Dial,
    open: Arc<Mutex<HashMap<Endpoint, Channel>>>,
}

impl Channels {
    /// None yet.
    #[must_use]
    pub fn new(dial: Dial) -> Self {
        Self {
            dial,
            open: Arc::default(),
        }
    }

    /// The channel to this endpoint; it connects at its first call.
    ///
    /// # Errors
    /// As [`Dial::channel`].
    pub fn to(&self, endpoint: &Endpoint) -> Result<Channel, DialError> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = open.get(endpoint) {
            return Ok(channel.clone());
        }
        let channel = self.dial.node_channel(endpoint)?;
        if open.len() >= KEPT {
            open.clear();
        }
        open.insert(endpoint.clone(), channel.clone());
        Ok(channel)
    }
}
