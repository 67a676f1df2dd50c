//! Writes a batch of keys: first to each key's owner, then to its other replicas.

use std::collections::BTreeMap;

use annulus_client::LookupError;
use annulus_ring::{Handle, Lookup};

use super::{BATCH, CacheClient, CacheError, check_key, explain, is_down};
use crate::request::{Rejected, Request, Write, Written};

/// A pipeline ends once its keys and values reach this size.
const BATCH_BYTES: usize = 1 << 20;

type Writes<'a> = BTreeMap<&'a [u8], Write<'a>>;
type ByNode<'a> = BTreeMap<Handle, Vec<Request<'a>>>;

/// What one step of an attempt achieved.
#[derive(Default)]
struct Sent<'a> {
    written: Vec<(&'a [u8], Written)>,
    /// Each with a key that it affected.
    errors: Vec<(&'a [u8], CacheError)>,
}

impl CacheClient {
    /// Returns false if an owner declined an `add` or a `touch`.
    pub(super) fn write(&self, mut pending: Writes<'_>) -> Result<bool, CacheError> {
        pending.keys().try_for_each(|key| check_key(key))?;
        let Some((&first, _)) = pending.first_key_value() else {
            return Ok(true);
        };
        self.retry(first, true, |lookup| self.attempt(lookup, &mut pending))
    }

    /// Removes the keys that every replica has accepted from `pending`.
    fn attempt(&self, lookup: &Lookup, pending: &mut Writes<'_>) -> Result<bool, CacheError> {
        let (mut owners, mut others) = (ByNode::new(), BTreeMap::new());
        for (&key, &write) in pending.iter() {
            let owner = lookup.route(key).map_err(LookupError::from)?.owner().handle;
            let mut rest = lookup.sets(lookup.slot(key)).write_set();
            rest.retain(|node| *node != owner && !is_down(lookup, *node));
            let order = if rest.is_empty() { "only" } else { "first" };
            owners
                .entry(owner)
                .or_default()
                .push(Request { key, write, order });
            others.insert(key, rest);
        }
        let decided = self.send(lookup, &owners);

        let (mut replicas, mut accepted) = (ByNode::new(), true);
        // How many replicas of each key have yet to accept it.
        let mut missing = BTreeMap::new();
        for (key, written) in &decided.written {
            let Some(write) = pending.get_mut(key) else {
                continue;
            };
            let nodes = match written.version.is_empty() {
                true => &[][..],
                false => &others[key][..],
            };
            accepted &= !written.version.is_empty();
            missing.insert(*key, nodes.len());
            let write = match write {
                Write::Add {
                    value,
                    ttl_ms,
                    granted,
                } => {
                    *granted = true;
                    Write::Set {
                        value,
                        ttl_ms: *ttl_ms,
                    }
                }
                Write::Touch { ttl_ms } => Write::Set {
                    value: &written.value,
                    ttl_ms: *ttl_ms,
                },
                write => *write,
            };
            let write = match (write, written.deadline) {
                (Write::Set { value, .. }, Some(deadline)) => Write::SetUntil { value, deadline },
                _ => write,
            };
            let order = &written.version;
            for node in nodes {
                replicas
                    .entry(*node)
                    .or_default()
                    .push(Request { key, write, order });
            }
        }
        let replicated = self.send(lookup, &replicas);
        for (key, _) in &replicated.written {
            missing.entry(key).and_modify(|count| *count -= 1);
        }

        let partial = replicated
            .errors
            .into_iter()
            .map(|(key, error)| match error {
                CacheError::Server(source) => {
                    let of = others[key].len() + 1;
                    let done = of - missing[key];
                    CacheError::Partial { done, of, source }
                }
                error => error,
            });
        let errors = decided.errors.into_iter().map(|(_, error)| error);
        let worst = errors.chain(partial).max_by_key(severity);
        let finished = Vec::from_iter(
            missing
                .iter()
                .filter(|(_, count)| **count == 0)
                .map(|(key, _)| key.to_vec()),
        );
        for key in finished {
            pending.remove(&key[..]);
        }
        worst.map_or(Ok(accepted), Err)
    }

    /// A server that fails does not hold back the other servers' keys.
    fn send<'a>(&self, lookup: &Lookup, requests: &ByNode<'a>) -> Sent<'a> {
        let mut sent = Sent::default();
        for (&node, requests) in requests {
            for batch in batches(requests) {
                let replies = self.server(lookup, node).and_then(|server| {
                    let is_down = is_down(lookup, node);
                    let write = || self.stamped(&server, lookup, node).write(batch, is_down);
                    let mut replies = server.unless_dead(is_down, write);
                    if let Err(Rejected::Server(error)) = &mut replies
                        && !batch
                            .iter()
                            .any(|write| has_live_replica(lookup, write.key))
                    {
                        error.give_up();
                    }
                    replies.map_err(|rejected| explain(lookup, node, rejected))
                });
                let replies = match replies {
                    Ok(replies) => replies,
                    Err(error) => {
                        sent.errors.push((batch[0].key, error));
                        break;
                    }
                };
                for (Request { key, .. }, reply) in batch.iter().zip(replies) {
                    match reply {
                        Ok(written) => sent.written.push((key, written)),
                        Err(rejected) => sent.errors.push((key, explain(lookup, node, rejected))),
                    }
                }
            }
        }
        sent
    }
}

/// Whether a replica of the key is up, so that a write may wait for it to take over.
fn has_live_replica(lookup: &Lookup, key: &[u8]) -> bool {
    let replicas = lookup.read_list(lookup.slot(key));
    replicas.iter().any(|node| !is_down(lookup, *node))
}

/// An unanswered write rules out a retry, whatever the other servers said. So does a permanent error.
fn severity(error: &CacheError) -> u8 {
    match error {
        CacheError::Server(source) | CacheError::Partial { source, .. } => {
            match (source.is_unanswered(), source.is_transient()) {
                (true, _) => 2,
                (false, transient) => u8::from(!transient),
            }
        }
        CacheError::Stale { .. } | CacheError::Unready { .. } => 0,
        _ => 1,
    }
}

fn batches<'r, 'a>(mut rest: &'r [Request<'a>]) -> impl Iterator<Item = &'r [Request<'a>]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |request: &&Request<'_>| {
            let had_room = bytes < BATCH_BYTES;
            bytes += request.key.len();
            if let Write::Set { value, .. } | Write::SetUntil { value, .. } = request.write {
                bytes += value.len();
            }
            had_room
        };
        let count = rest.iter().take(BATCH).take_while(fits).count();
        rest.split_off(..count).filter(|batch| !batch.is_empty())
    })
}
