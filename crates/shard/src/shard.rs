//! The handle through which a service reaches its storage.

use std::{fmt, sync::Arc};

use annulus_client::{
    Client, Dial,
    grpc::{
        ForwardLayer,
        node::{Origin, covering},
    },
};
use annulus_ring::Slot;
use annulus_security::Role;
use bytes::Bytes;
use prometheus_client::registry::Registry;
use tokio::{sync::oneshot, task::spawn_blocking};
use tonic::{Response, Status, metadata::MetadataMap};

use crate::{
    BoxError, Config, Error, Server, StartError, Storage,
    node::{Access, Node},
    records::Records,
};

/// One node of a ring, which owns its storage. Cheap to clone.
pub struct Shard<S> {
    storage: Arc<S>,
    node: Arc<Node>,
    layer: ForwardLayer,
    origin: Origin,
}

impl<S: Storage> Shard<S> {
    /// Loads the node's records. `client` names the ring, and its TLS settings are the node's.
    ///
    /// The node serves the slots in its records once a server has confirmed its map, directly or through a relay.
    /// This waits for that for at most [`Config::map_wait`]. The node obeys movers either way.
    ///
    /// # Errors
    /// [`StartError`] if the records are unreadable, or they or the certificate belong to another node.
    pub async fn open(storage: S, client: Client, config: Config) -> Result<Self, StartError> {
        check_certificate(&client, &config)?;
        let storage = Arc::new(storage);
        let loading = Arc::clone(&storage);
        let saved = spawn_blocking(move || loading.load_records()).await;
        let saved = saved.unwrap_or_else(|panic| Err(panic.into()));
        let records = match saved.map_err(StartError::Storage)? {
            Some(bytes) => Records::decode(&bytes).map_err(StartError::Records)?,
            None => Records::default(),
        };
        let (name, ring) = (config.node.clone(), client.ring());
        if let Some(own) = &records.identity
            && (own.node != name.as_str() || own.ring != ring.as_str())
        {
            return Err(StartError::Identity(format!(
                "the storage belongs to {own}, expected {name} of ring {ring}; start the node under that name, \
                 or with empty storage"
            )));
        }
        let node = Arc::new(Node::new(storage.clone(), records, client.clone(), config));
        node.start().await;
        Ok(Self {
            layer: ForwardLayer::new(client, name, node.clone()),
            storage,
            node,
            origin: Origin::default(),
        })
    }

    /// Runs `read` on a blocking thread, if this node serves the slot of `keys`. The slot stays on this node until
    /// `read` returns. It may read any row of that slot, and must change none.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn read<T: Send + 'static>(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
        read: impl FnOnce(&S, Slot) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, Error> {
        let slot = self.node.slot_of(&keys.into_iter().collect::<Vec<_>>())?;
        self.read_slot(slot, read).await
    }

    /// As [`Self::read`], and `write` may change the rows of `keys`. It must make that durable before it returns.
    ///
    /// Name every key that it stores or deletes. A move repairs any other change during its pause. Writes of one
    /// key run one after another, so `write` can read a row and then replace it. Once it has begun, it runs to its
    /// end even if the request is canceled.
    ///
    /// # Errors
    /// [`Error`]. Only after [`Error::Failed`] may anything have been written.
    pub async fn write<T: Send + 'static>(
        &self,
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
        write: impl FnOnce(&S, Slot) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, Error> {
        // A tracked key that shared its request's buffer would keep all of it in memory.
        let keys = keys
            .into_iter()
            .map(|key| Bytes::copy_from_slice(key.as_ref()))
            .collect();
        let access = self.node.admit_write(keys, &self.origin);
        self.run(access.await?, write).await
    }

    /// A handle for a background job, whose writes belong to no call. Do not use it for a handler's work.
    ///
    /// Through another handle, a write outside a handler's task may be that of a running call, which then ends as
    /// `UNKNOWN` instead of being repeated.
    #[must_use]
    pub fn background(&self) -> Self {
        Self {
            origin: Origin::Background,
            ..self.clone()
        }
    }

    /// The slots that this node serves now, in ascending order. Its storage can also have rows of others, which are
    /// arriving or have left. A slot in a move's pause is on no node's list.
    #[must_use]
    pub fn slots(&self) -> Vec<Slot> {
        let live = self.node.live();
        let slots = live.records.all_slots();
        slots.filter(|slot| live.serves(*slot)).collect()
    }

    /// As [`Self::read`], for one of [`Self::slots`].
    ///
    /// # Errors
    /// [`Error`]. The slot may have left since it was listed.
    pub async fn read_slot<T: Send + 'static>(
        &self,
        slot: Slot,
        read: impl FnOnce(&S, Slot) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, Error> {
        self.run(self.node.admit_read(slot).await?, read).await
    }

    /// Answers a call of [`RingChannel::ask_every_slot`](annulus_client::grpc::RingChannel::ask_every_slot), whose
    /// metadata is `request`. Runs `read` for each of the call's slots that this node serves, one after another.
    ///
    /// The response has their results, and its metadata tells the caller which slots to ask elsewhere. Turn it into
    /// your own with [`Response::map`].
    ///
    /// # Errors
    /// An [`Error`], or `INVALID_ARGUMENT` for any other call.
    pub async fn read_slots<T: Send + 'static>(
        &self,
        request: &MetadataMap,
        read: impl Fn(&S, Slot) -> Result<T, BoxError> + Send + Sync + 'static,
    ) -> Result<Response<Vec<T>>, Status> {
        let numbering = self.node.records().numbering().ok_or(Error::NotServed)?;
        let (read, mut covered, mut results) = (Arc::new(read), Vec::new(), Vec::new());
        for slot in numbering.asked_slots(request)? {
            // The call is routed by its first slot, so a refusal of that one makes the router try again.
            let is_optional = !covered.is_empty();
            if is_optional && !self.node.live().serves(slot) {
                continue;
            }
            let read = Arc::clone(&read);
            match self
                .read_slot(slot, move |storage, slot| read(storage, slot))
                .await
            {
                Ok(result) => results.push(result),
                Err(Error::NotServed | Error::WrongRoute { .. }) if is_optional => continue,
                Err(Error::Overloaded) if is_optional => break,
                Err(error) => return Err(error.into()),
            }
            covered.push(slot);
        }
        Ok(covering(&covered, results))
    }

    async fn run<T: Send + 'static>(
        &self,
        access: Access,
        work: impl FnOnce(&S, Slot) -> Result<T, BoxError> + Send + 'static,
    ) -> Result<T, Error> {
        let storage = Arc::clone(&self.storage);
        // The runtime may have no free thread until the caller has left.
        let (caller, _present) = oneshot::channel::<()>();
        let result = spawn_blocking(move || {
            let access = access;
            if caller.is_closed() {
                return Err("the caller has left".into());
            }
            access.room.measure(|| work(&storage, access.slot))
        });
        result
            .await
            .unwrap_or_else(|panic| Err(panic.into()))
            .map_err(Error::Failed)
    }

    /// A server for this node, to which you add your services.
    pub fn server(&self) -> Server {
        Server::new(Arc::clone(&self.node), self.layer.clone())
    }

    /// Adds the metrics of this node and its layer to your own registry. [`Server::metrics`] serves them without
    /// one.
    pub fn register(&self, registry: &mut Registry) {
        self.node.metrics.register(registry);
        self.layer.register(registry);
    }
}

impl<S> Clone for Shard<S> {
    fn clone(&self) -> Self {
        Self {
            storage: Arc::clone(&self.storage),
            node: Arc::clone(&self.node),
            layer: self.layer.clone(),
            origin: self.origin.clone(),
        }
    }
}

impl<S> fmt::Debug for Shard<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Shard")
            .field(&self.node.config.node)
            .finish()
    }
}

fn check_certificate(client: &Client, config: &Config) -> Result<(), StartError> {
    let dial = client.node_dial(Dial::default());
    let Some(tls) = dial.credentials() else {
        return Ok(());
    };
    let (identity, node, ring) = (tls.identity(), &config.node, client.ring());
    if identity.role() != Role::Node
        || identity.name() != node.as_str()
        || !identity.covers(ring.as_str())
    {
        return Err(StartError::Identity(format!(
            "the certificate is for {}, expected node/{node} with access to ring {ring}",
            identity.uri()
        )));
    }
    let usable = tls.check_listener(&[Role::Node], None);
    usable.map_err(|error| StartError::Identity(error.to_string()))
}
