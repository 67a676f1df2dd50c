//! Connections to data nodes: one channel per endpoint, created on first use.

use std::{collections::BTreeMap, sync::Arc};

use annulus_ring::{ClusterId, Endpoint, NodeId, RingName, admission::NodeView};
use annulus_security::KeptChannel;
use http::{HeaderName, HeaderValue};
use parking_lot::Mutex;
use tonic::transport::Channel;

use crate::{
    client::Client,
    dial::{Dial, DialError, STREAM_WINDOW},
    grpc::headers,
    router::Target,
};

/// The most channels to cache. At this limit the cache is cleared, which forces reconnects.
pub(crate) const MAX_CHANNELS: usize = 4_096;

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

    /// Addresses `node` in the ring of `client`.
    pub(crate) fn member(client: &'a Client, node: &'a NodeId) -> Self {
        Self {
            cluster: client.current().map(|ring| ring.snapshot().cluster_id),
            ring: client.ring(),
            node: Some(node),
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

    pub(crate) fn label(self, channel: KeptChannel) -> KeptChannel {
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

    /// As [`Self::addressed`], but a new channel is not cached, so its connection closes with its last clone.
    /// Use it for rare calls, to avoid the keepalive pings of an idle connection.
    ///
    /// # Errors
    /// As [`Dial::channel`].
    pub fn transient(
        &self,
        endpoint: &Endpoint,
        addressee: Addressee<'_>,
    ) -> Result<KeptChannel, DialError> {
        let cached = self.open.lock().get(endpoint).cloned();
        Ok(addressee.label(cached.map_or_else(|| self.create(endpoint), Ok)?))
    }

    /// As [`KeptChannel::reconnect`], for the channel to this endpoint.
    pub fn reconnect(&self, endpoint: &Endpoint) {
        if let Some(channel) = self.open.lock().get(endpoint) {
            channel.reconnect();
        }
    }

    /// Drops the channels to the endpoints that `keep` rejects.
    pub fn retain(&self, keep: impl Fn(&Endpoint) -> bool) {
        self.open.lock().retain(|endpoint, _| keep(endpoint));
    }

    fn create(&self, endpoint: &Endpoint) -> Result<KeptChannel, DialError> {
        let (dial, address) = (self.dial.clone(), endpoint.clone());
        let channel = KeptChannel::new(move || {
            dial.node_channel(&address, STREAM_WINDOW, crate::dial::Pings::Frequent)
        })?;
        Ok(channel.with_renewal(self.dial.credentials().cloned()))
    }

    fn kept(&self, endpoint: &Endpoint) -> Result<KeptChannel, DialError> {
        let mut open = self.open.lock();
        if let Some(channel) = open.get(endpoint) {
            return Ok(channel.clone());
        }
        let channel = self.create(endpoint)?;
        if open.len() >= MAX_CHANNELS {
            open.clear();
        }
        open.insert(endpoint.clone(), channel.clone());
        Ok(channel)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::dial::DialSettings;

    #[tokio::test]
    async fn a_transient_channel_reuses_a_cached_one_but_is_not_cached_itself() {
        let dials = Arc::new(AtomicUsize::new(0));
        let counter = dials.clone();
        let channels = Channels::new(Dial::new(DialSettings::default(), move |endpoint| {
            counter.fetch_add(1, Ordering::Relaxed);
            endpoint.connect_lazy()
        }));
        let endpoint: Endpoint = "127.0.0.1:1".parse().unwrap();
        let ring: RingName = "users".parse().unwrap();
        let addressee = Addressee {
            cluster: None,
            ring: &ring,
            node: None,
        };
        channels.transient(&endpoint, addressee).unwrap();
        channels.addressed(&endpoint, addressee).unwrap();
        assert_eq!(dials.load(Ordering::Relaxed), 2);
        channels.transient(&endpoint, addressee).unwrap();
        assert_eq!(dials.load(Ordering::Relaxed), 2);
    }
}
