//! Connections to data nodes: one channel per endpoint, created on first use.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use annulus_ring::{ClusterId, Endpoint, NodeId, RingName, admission::NodeView};
use annulus_security::KeptChannel;
use http::{HeaderName, HeaderValue};
use tonic::transport::Channel;

use crate::{
    client::Client,
    dial::{Dial, DialError},
    grpc::headers,
    router::Target,
};

/// The most channels to cache. At this limit the cache is cleared, which forces reconnects.
const MAX_CHANNELS: usize = 4_096;

/// The intended recipient of a request. A node that does not match says so, and the caller reconnects.
#[derive(Clone, Copy, Debug)]
pub struct Addressee<'a> {
    cluster: Option<ClusterId>,
    ring: &'a RingName,
    node: Option<&'a NodeId>,
}

impl<'a> Addressee<'a> {
    /// Addresses the node that a router of `client` chose.
    #[must_use]
    pub fn of(client: &Client, target: &'a Target) -> Self {
        Self {
            cluster: client.current().map(|ring| ring.snapshot().cluster_id),
            ring: &target.stamp.ring,
            node: Some(&target.node_id),
        }
    }

    /// Addresses `node` in the ring of `view`, or any node of that ring if `node` is `None`.
    #[must_use]
    pub fn peer(view: &'a NodeView, node: Option<&'a NodeId>) -> Self {
        Self {
            cluster: view.lookup.as_ref().map(|ring| ring.snapshot().cluster_id),
            ring: &view.ring,
            node,
        }
    }

    fn label(self, channel: KeptChannel) -> KeptChannel {
        let cluster = self.cluster.map(|id| format!("{:032x}", id.0));
        [
            (headers::CLUSTER, cluster.as_deref()),
            (headers::RING, Some(self.ring.as_str())),
            (headers::NODE, self.node.map(NodeId::as_str)),
        ]
        .into_iter()
        .filter_map(|(name, value)| Some((name, HeaderValue::from_str(value?).ok()?)))
        .fold(channel, |channel, (name, value)| {
            channel.with_header(HeaderName::from_static(name), value)
        })
    }
}

/// One channel per endpoint. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Channels {
    dial: Dial,
    open: Arc<Mutex<BTreeMap<Endpoint, KeptChannel>>>,
}

impl Channels {
    /// Creates an empty channel cache.
    #[must_use]
    pub fn new(dial: Dial) -> Self {
        Self {
            dial,
            open: Arc::default(),
        }
    }

    /// Returns a lazily connected channel to `endpoint`. It does not detect that the wrong node responds,
    /// so prefer [`Self::addressed`].
    ///
    /// # Errors
    /// As [`Dial::channel`].
    pub fn to(&self, endpoint: &Endpoint) -> Result<Channel, DialError> {
        Ok(self.kept(endpoint)?.current())
    }

    /// Returns a channel to `endpoint` for requests to `addressee`. If a different node responds, the
    /// channel resolves the name again and reconnects.
    ///
    /// # Errors
    /// As [`Dial::channel`].
    pub fn addressed(
        &self,
        endpoint: &Endpoint,
        addressee: Addressee<'_>,
    ) -> Result<KeptChannel, DialError> {
        Ok(addressee.label(self.kept(endpoint)?))
    }

    /// As [`KeptChannel::reconnect`], for the channel to this endpoint.
    pub fn reconnect(&self, endpoint: &Endpoint) {
        if let Some(channel) = self.open().get(endpoint) {
            channel.reconnect();
        }
    }

    /// Drops the channels to the endpoints that `keep` rejects.
    pub fn retain(&self, keep: impl Fn(&Endpoint) -> bool) {
        self.open().retain(|endpoint, _| keep(endpoint));
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<Endpoint, KeptChannel>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn kept(&self, endpoint: &Endpoint) -> Result<KeptChannel, DialError> {
        let mut open = self.open();
        if let Some(channel) = open.get(endpoint) {
            return Ok(channel.clone());
        }
        let (dial, address) = (self.dial.clone(), endpoint.clone());
        let channel = KeptChannel::new(move || dial.node_channel(&address))?;
        if open.len() >= MAX_CHANNELS {
            open.clear();
        }
        open.insert(endpoint.clone(), channel.clone());
        Ok(channel)
    }
}
