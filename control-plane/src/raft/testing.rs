//! Test hooks: a log store that runs without Raft, and ways to bypass a node's checks. Not a stable API.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use annulus_membership::{Command, Entry, Request, RequestId};
use annulus_ring::ClusterId;
use openraft::alias::OneshotReceiverOf;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{BasicNode, RaftLogReader};

use super::fatal::FatalSignal;
use super::log_store::{LogStore, MemoryStorage, Writer, open_directory};
use super::types::{LogEntry, Payload, RaftEntry, TypeConfig, Vote, log_id};
use super::{Node, StartError, log_store::Loaded};

/// Whether the server would accept the leadership.
#[must_use]
pub fn can_lead(node: &Node) -> bool {
    node.cannot_lead().is_none()
}

/// A log store that runs without Raft.
#[derive(Debug)]
pub struct Log {
    store: LogStore,
    fatal_signal: FatalSignal,
}

/// An append that is queued and not yet known to be durable.
#[derive(Debug)]
pub struct Pending(OneshotReceiverOf<TypeConfig, io::Result<()>>);

impl Pending {
    /// Waits until the append is durable.
    ///
    /// # Errors
    /// The store failed.
    pub async fn acknowledged(self) -> io::Result<()> {
        self.0
            .await
            .map_err(|_| io::Error::other("the store was dropped"))?
    }
}

/// The contents of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// The vote's term and candidate ID.
    pub vote: Option<(u64, u64)>,
    /// The index, term and tag of each entry.
    pub entries: Vec<(u64, u64, u64)>,
    /// Index of the last purged entry.
    pub purged: Option<u64>,
}

/// A command whose JSON is slightly longer than `bytes`. It names a ring that does not exist.
fn filler(bytes: usize) -> Command {
    let slots = vec![annulus_ring::Slot(u32::MAX); bytes / 11];
    let copies = annulus_membership::CopySet {
        node: "n".parse().expect("a legal name"),
        incarnation: annulus_ring::Incarnation(1),
        session: annulus_ring::SessionId(1),
        slots,
    };
    Command::Ring {
        ring: "r".parse().expect("a legal name"),
        command: annulus_membership::RingCommand::Released { copies },
    }
}

/// An entry of about `bytes` bytes, with `tag` stored in its `wall_ms`.
fn entry(term: u64, index: u64, tag: u64, bytes: usize) -> RaftEntry {
    let command = filler(bytes);
    let entry = LogEntry::new(Entry {
        wall_ms: tag,
        request_id: None,
        command,
    });
    let entry = entry.expect("an entry made here encodes");
    RaftEntry {
        log_id: log_id(term, index),
        payload: Payload::Normal(entry),
    }
}

impl Log {
    /// Opens or creates a log in `dir`. Blocks.
    ///
    /// # Errors
    /// As [`super::Node::start`].
    pub fn open(dir: &Path, server_id: u64) -> Result<Self, StartError> {
        let (store, loaded) = open_directory(dir, server_id)?;
        let fatal_signal = FatalSignal::new();
        let writer = Writer::spawn(store, fatal_signal.clone(), Default::default())
            .map_err(|error| StartError::io(dir, error))?;
        Ok(Self {
            store: LogStore::new(loaded, writer),
            fatal_signal,
        })
    }

    /// An empty log in memory.
    #[must_use]
    pub fn memory() -> Self {
        let writer = Writer::inline(MemoryStorage::default());
        Self {
            store: LogStore::new(Loaded::default(), writer),
            fatal_signal: FatalSignal::new(),
        }
    }

    /// Appends one entry for each size in `sizes`, starting at `index`, as a single write.
    ///
    /// # Errors
    /// The store failed.
    pub async fn append(
        &mut self,
        term: u64,
        index: u64,
        tag: u64,
        sizes: &[usize],
    ) -> io::Result<Pending> {
        let (sender, receiver) = TypeConfig::oneshot();
        let entries: Vec<_> = sizes
            .iter()
            .zip(index..)
            .map(|(bytes, index)| entry(term, index, tag, *bytes))
            .collect();
        self.store
            .append(entries, IOFlushed::signal(sender))
            .await?;
        Ok(Pending(receiver))
    }

    /// Stores a vote and waits until it is durable.
    ///
    /// # Errors
    /// The store failed.
    pub async fn vote(&mut self, term: u64, node: u64) -> io::Result<()> {
        self.store.save_vote(&Vote::new(term, node)).await
    }

    /// Removes the entries at index `from` and later.
    ///
    /// # Errors
    /// The store failed.
    pub async fn truncate_from(&mut self, from: u64) -> io::Result<()> {
        let last = match from.checked_sub(1) {
            None => None,
            Some(last) => {
                let entries = self.store.try_get_log_entries(last..=last).await?;
                entries.first().map(|entry| entry.log_id)
            }
        };
        self.store.truncate_after(last).await
    }

    /// Purges the entries up to `index`. Does nothing if the log has no entry at `index`.
    ///
    /// # Errors
    /// The store failed.
    pub async fn purge(&mut self, index: u64) -> io::Result<()> {
        let entries = self.store.try_get_log_entries(index..=index).await?;
        match entries.first() {
            Some(entry) => self.store.purge(entry.log_id).await,
            None => Ok(()),
        }
    }

    /// Purges beyond the log's end, as installing a log snapshot does.
    ///
    /// # Errors
    /// The store failed.
    pub async fn purge_beyond(&mut self, term: u64, index: u64) -> io::Result<()> {
        self.store.purge(log_id(term, index)).await
    }

    /// Stores the committed index without a sync.
    ///
    /// # Errors
    /// The store failed.
    pub async fn commit(&mut self, term: u64, index: u64) -> io::Result<()> {
        self.store.save_committed(Some(log_id(term, index))).await
    }

    /// The log's current contents.
    ///
    /// # Errors
    /// The store failed.
    pub async fn held(&mut self) -> io::Result<Held> {
        let vote = self.store.read_vote().await?;
        let entries = self.store.try_get_log_entries(..).await?;
        let entries = entries.iter().map(|entry| {
            let tag = match &entry.payload {
                Payload::Normal(entry) => entry.entry().wall_ms,
                Payload::Blank | Payload::Membership(_) => 0,
            };
            (entry.log_id.index, entry.log_id.leader_id.term, tag)
        });
        Ok(Held {
            vote: vote.map(|vote| (vote.leader_id.term, vote.leader_id.voted_for)),
            entries: entries.collect(),
            purged: self.store.range().2,
        })
    }

    /// As [`super::Node::fatal`].
    pub async fn fatal(&self) -> String {
        self.fatal_signal.wait().await
    }

    /// Closes the log and unlocks its directory.
    pub async fn close(self) {
        self.store.close().await;
    }
}

/// On the leader, appends `count` ticks of 1 ms concurrently, without validation.
///
/// # Errors
/// At least one tick was not acknowledged.
pub async fn write_ticks(node: &Node, count: usize) -> Result<(), String> {
    let writes = (0..count).map(|_| write(node, Command::Tick { elapsed_ms: 1 }));
    futures::future::try_join_all(writes).await.map(drop)
}

/// On any server, proposes a tick with a request ID.
///
/// # Errors
/// The tick was not committed within `deadline`.
pub async fn propose_tick(node: &Node, id: u128, deadline: Duration) -> Result<(), String> {
    let request = Request {
        request_id: Some(RequestId(id)),
        command: Command::Tick { elapsed_ms: 1 },
    };
    let outcome = node.propose(request, deadline).await;
    outcome.map(drop).map_err(|error| error.to_string())
}

/// On the leader, appends an entry of about `bytes` bytes, without validation. The entry changes no
/// state.
///
/// # Errors
/// The entry was not acknowledged.
pub async fn write_bytes(node: &Node, bytes: usize) -> Result<(), String> {
    write(node, filler(bytes)).await
}

/// On the leader, appends a command without validation.
///
/// # Errors
/// The entry was not acknowledged.
pub async fn write(node: &Node, command: Command) -> Result<(), String> {
    let entry = LogEntry::new(Entry {
        wall_ms: 0,
        request_id: None,
        command,
    });
    let entry = entry.map_err(|error| error.to_string())?;
    node.raft()
        .client_write(entry)
        .await
        .map(drop)
        .map_err(|error| error.to_string())
}

/// Stores the cluster ID on a new server, as initialization does, so that the server can be added.
///
/// # Errors
/// The server belongs to another cluster.
pub async fn enlist(node: &Node, cluster: ClusterId) -> Result<(), String> {
    node.enlist(cluster, None).await
}

/// Makes these enlisted servers the voters of a new cluster, and leaves out the rest of initialization.
///
/// # Errors
/// This server is already a member of a cluster.
pub async fn initialize_voters(node: &Node, servers: &BTreeMap<u64, String>) -> Result<(), String> {
    let voters = servers.iter().map(|(id, at)| (*id, BasicNode::new(at)));
    let initialized = node
        .raft()
        .initialize(voters.collect::<BTreeMap<_, _>>())
        .await;
    initialized.map_err(|error| error.to_string())
}

/// On the leader, adds a learner and waits until it lags by no more than the kept log. It remains a learner
/// until a call of [`change_voters`] lists it.
///
/// # Errors
/// The change is not known to be committed.
pub async fn add_learner(node: &Node, id: u64, address: String) -> Result<(), String> {
    let added = node.raft().add_learner(id, BasicNode::new(address), true);
    added.await.map(drop).map_err(|error| error.to_string())
}

/// On the leader, makes exactly these servers the voters, and waits until that is committed.
///
/// # Errors
/// The change is not known to be committed.
pub async fn change_voters(node: &Node, servers: BTreeMap<u64, String>) -> Result<(), String> {
    let known = node.standing().servers;
    let voters: BTreeSet<u64> = servers.keys().copied().collect();
    for (id, address) in servers {
        if !known.contains_key(&id) {
            add_learner(node, id, address).await?;
        }
    }
    let changed = node.raft().change_membership(voters, false).await;
    changed.map(drop).map_err(|error| error.to_string())
}

/// A request over [`super::MAX_ENTRY_BYTES`].
#[must_use]
pub fn oversized_request() -> annulus_membership::Request {
    let bytes = usize::try_from(super::MAX_ENTRY_BYTES).unwrap_or(usize::MAX) + (1 << 20);
    annulus_membership::Request {
        request_id: None,
        command: filler(bytes),
    }
}

/// Changes one server's state outside the log, as a binary with different rules would.
pub fn alter_state(node: &Node, alter: impl FnOnce(&mut annulus_membership::State)) {
    node.shared().write(|inner| alter(&mut inner.state));
}

/// Marks the server as diverged, as a failed comparison of state hashes does.
pub async fn diverge(node: &Node) {
    let index = node.applied().borrow().index;
    super::compare::record(node, super::compare::Verdict::Differs(index)).await;
    node.update_candidacy();
}

/// Keeps the server from hashing its state until the result is dropped.
pub async fn block_hashing(node: &Node) -> impl Send + use<> {
    node.shared().hashes.known.clone().lock_owned().await
}

/// Makes an empty server a cluster of its own at feature level 1, as version 0.1.0 did.
///
/// # Panics
/// If the server has a log already.
pub async fn init_at_level_1(node: &Node, endpoint: &str) {
    let servers = [(node.server_id(), openraft::BasicNode::new(endpoint))];
    let initialized = node
        .raft()
        .initialize(std::collections::BTreeMap::from(servers));
    initialized.await.expect("an empty server");
    let entry = super::types::LogEntry::new(annulus_membership::Entry {
        wall_ms: 0,
        request_id: None,
        command: annulus_membership::Command::Init {
            cluster_id: annulus_ring::ClusterId(1),
        },
    });
    let entry = entry.expect("the entry serializes");
    while node.raft().client_write(entry.clone()).await.is_err() {
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}
