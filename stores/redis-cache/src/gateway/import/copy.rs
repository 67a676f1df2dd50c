//! Reads batches of keys through the old proxy, and restores or deletes them through the gateway.

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use annulus_agent::cache::Clock;
use bytes::Bytes;
use resp_rs::resp3::{Frame, parse_frame};
use tokio::time::sleep;
use tracing::warn;

use super::{
    Import, ImportError, POLL_INTERVAL, RECONNECT_DELAY, Result, backlog::Name,
    endpoint::Connection,
};
use crate::{entry::Entry, gateway::resp};

const MAX_BATCH_KEYS: usize = 128;
/// Batches shrink to about this size, and a larger one is passed on in parts.
const BATCH_BYTES: usize = 1 << 20;
/// twemproxy tells only a key's remaining time, so a copy outlives it by the time in transit. After a slower
/// batch than this, the TTLs are copied again without the values.
const MAX_TRANSIT: Duration = Duration::from_millis(200);
const MAX_TTL_COPIES: usize = 5;
/// The size of a batch after a slow one, and of a batch of TTLs.
const QUICK_BATCH_KEYS: usize = 16;
/// A key that changed during its copy waits this many times as long, so that dumps of a large, busy key do
/// not occupy its server.
const REST_FACTOR: u32 = 4;
const TRIAL_KEY: &[u8] = b"annulus-import-trial";
/// Redis has no error code for a dump that it cannot read.
const FORMAT_ERRORS: [&[u8]; 2] = [b"-ERR DUMP payload", b"-ERR Bad data format"];

/// What a key needs on the target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    Delete,
    Restore { expires: bool },
}

struct Copier<'a> {
    import: &'a Import,
    source: Connection<'a>,
    target: Connection<'a>,
    batch_keys: usize,
    /// The shortest time for a round trip to both sides.
    fastest: Duration,
}

/// Rewrites a string in a format that every server reads.
fn portable(dump: Bytes) -> Bytes {
    let entry = Entry {
        deadline: None,
        dump,
        recency: None,
    };
    entry.portable().unwrap_or(entry).dump
}

/// Fails if the target's `reply` to a write is an error that no retry can fix.
fn check_permanent(reply: &[u8]) -> Result {
    if reply.starts_with(b"-INUSE ") {
        return Err(ImportError::TargetInUse);
    }
    match FORMAT_ERRORS.iter().any(|error| reply.starts_with(error)) {
        true => Err(ImportError::DumpFormat),
        false => Ok(()),
    }
}

impl Import {
    /// Fails if the target cannot read the dump of `name`. Changes nothing, since the deadline has passed.
    pub(super) async fn try_format(&self, name: &[u8]) -> Result {
        let mut source = self.via.connect().await?;
        source.put(&[b"DUMP", name]);
        source.flush().await?;
        // The key's copy will report an error of its own.
        let Ok(Some(dump)) = source.read::<Option<Vec<u8>>>().await else {
            return Ok(());
        };
        let mut target = self.target.connect().await?;
        target.put(&[
            b"RESTORE",
            TRIAL_KEY,
            b"1",
            &portable(dump.into()),
            b"ABSTTL",
        ]);
        target.flush().await?;
        check_permanent(&target.reply().await?)
    }

    /// Returns only an error that no retry can fix.
    pub(super) async fn copy_backlog(&self) -> ImportError {
        loop {
            let copier = match Copier::connect(self).await {
                Ok(copier) => copier,
                Err(error) => {
                    warn!(%error, "cannot connect; retrying");
                    self.obstacle.replace(Some(error.to_string()));
                    sleep(RECONNECT_DELAY).await;
                    continue;
                }
            };
            if let Err(error) = copier.run().await {
                return error;
            }
        }
    }

    /// Returns a batch to the backlog, with the error of each key that failed.
    fn settle(
        &self,
        batch: Vec<Name>,
        errors: impl Iterator<Item = Option<String>>,
        start: Instant,
    ) {
        let (mut backlog, now) = (self.backlog.borrow_mut(), Instant::now());
        let rest = if self.is_finishing.get() {
            0
        } else {
            REST_FACTOR
        };
        let mut last = None::<Rc<str>>;
        for (name, error) in batch.into_iter().zip(errors) {
            let Some(error) = error else {
                backlog.succeed(name, now + (now - start) * rest);
                continue;
            };
            let reason = last
                .filter(|previous| **previous == *error)
                .unwrap_or_else(|| error.into());
            last = Some(reason.clone());
            backlog.fail(name, reason, now);
        }
        if let Some(error) = last {
            warn!(%error, "cannot copy a key; retrying");
        }
    }
}

impl<'a> Copier<'a> {
    async fn connect(import: &'a Import) -> Result<Self> {
        let (mut source, mut target) =
            (import.via.connect().await?, import.target.connect().await?);
        let start = Instant::now();
        source.call::<()>(&["PING"]).await?;
        target.call::<()>(&["PING"]).await?;
        Ok(Self {
            import,
            source,
            target,
            batch_keys: 1,
            fastest: start.elapsed(),
        })
    }

    /// Copies until a connection fails.
    async fn run(mut self) -> Result {
        loop {
            let start = Instant::now();
            let batch = self
                .import
                .backlog
                .borrow_mut()
                .take(self.batch_keys, start);
            if batch.is_empty() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            match self.copy(&batch).await {
                Ok(writes) => {
                    let errors = writes
                        .into_iter()
                        .map(|write| Some(write.err()?.to_string()));
                    self.import.settle(batch, errors, start);
                }
                Err(ImportError::Unavailable(reason)) => {
                    for name in &batch {
                        self.import.backlog.borrow_mut().note_unanswered(name);
                    }
                    self.import
                        .settle(batch, std::iter::repeat(Some(reason)), start);
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the outcome for each key.
    async fn copy(&mut self, batch: &[Name]) -> Result<Vec<Result<Write>>> {
        let start = Instant::now();
        let mut writes = self.send(batch).await?;
        self.confirm(batch, &mut writes).await?;
        let expiring = batch.iter().zip(&writes);
        let expiring =
            expiring.filter(|(_, write)| matches!(write, Ok(Write::Restore { expires: true })));
        let expiring = Vec::from_iter(expiring.map(|(name, _)| name));
        let transit = start.elapsed();
        self.fastest = self.fastest.min(transit);
        for names in expiring.chunks(QUICK_BATCH_KEYS) {
            let mut transit = transit;
            for _ in 0..MAX_TTL_COPIES {
                // If the network alone takes that long, another try cannot help.
                if transit > MAX_TRANSIT && self.fastest < MAX_TRANSIT {
                    self.batch_keys = self.batch_keys.min(QUICK_BATCH_KEYS);
                    transit = self.copy_ttls(names).await?;
                }
            }
            let mut progress = self.import.progress.borrow_mut();
            progress.deadline_error = progress.deadline_error.max(transit);
        }
        Ok(writes)
    }

    /// Sends one write for each key that the source could read.
    async fn send(&mut self, batch: &[Name]) -> Result<Vec<Result<Write>>> {
        // A write between the two commands is tracked like any other, so they need not be atomic.
        for name in batch {
            self.source.put(&[b"DUMP", name]);
            self.source.put(&[b"PTTL", name]);
        }
        self.source.flush().await?;
        let (mut writes, mut bytes) = (Vec::new(), 0);
        for name in batch {
            let (dump, ttl) = (self.source.reply().await?, self.source.reply().await?);
            bytes += dump.len();
            writes.push(self.put_write(name, dump, &ttl));
            if self.target.wire.out.len() >= BATCH_BYTES {
                self.target.flush().await?;
            }
        }
        self.target.flush().await?;
        let fitting = batch.len() * BATCH_BYTES / bytes;
        self.batch_keys = fitting.min(self.batch_keys + 2).clamp(1, MAX_BATCH_KEYS);
        Ok(writes)
    }

    fn put_write(&mut self, name: &[u8], reply: Bytes, ttl: &Bytes) -> Result<Write> {
        let Ok((Frame::BulkString(dump), _)) = parse_frame(reply.clone()) else {
            return Err(self.source.peer.unexpected(&reply));
        };
        drop(reply);
        let Some((dump, ttl)) = dump.zip(self.ttl(ttl)?) else {
            self.target.put(&[b"UNLINK", name]);
            return Ok(Write::Delete);
        };
        let dump = portable(dump);
        self.target.put(&[
            b"RESTORE",
            name,
            ttl.to_string().as_bytes(),
            &dump,
            b"REPLACE",
        ]);
        Ok(Write::Restore { expires: ttl > 0 })
    }

    /// Converts a reply to `PTTL` for `RESTORE`, where 0 means no deadline. `None` for an absent key.
    fn ttl(&self, reply: &Bytes) -> Result<Option<i64>> {
        match resp::decode::<i64>(reply) {
            Some(-2) => Ok(None),
            Some(-1) => Ok(Some(0)),
            // The server adds its time, which must not overflow.
            Some(ttl @ 0..) => Ok(Some(ttl.clamp(1, i64::MAX - Clock::FAR_FUTURE))),
            _ => Err(self.source.peer.unexpected(reply)),
        }
    }

    /// Reads the target's replies, and replaces each write that failed with its error.
    async fn confirm(&mut self, batch: &[Name], writes: &mut [Result<Write>]) -> Result {
        for (name, outcome) in batch.iter().zip(writes) {
            let Ok(write) = *outcome else { continue };
            let reply = self.target.reply().await?;
            check_permanent(&reply)?;
            if resp::error_code(&reply) == b"UNKNOWN" {
                self.import.backlog.borrow_mut().note_unanswered(name);
            }
            let mut progress = self.import.progress.borrow_mut();
            match write {
                _ if resp::is_error(&reply) => *outcome = Err(self.target.peer.unexpected(&reply)),
                Write::Delete if resp::decode::<u64>(&reply) == Some(0) => progress.absent += 1,
                Write::Delete => progress.deleted += 1,
                Write::Restore { .. } => progress.copied += 1,
            }
        }
        Ok(())
    }

    /// Returns the time that it took.
    async fn copy_ttls(&mut self, names: &[&Name]) -> Result<Duration> {
        let (start, mut sent) = (Instant::now(), 0);
        for name in names {
            self.source.put(&[b"PTTL", name]);
        }
        self.source.flush().await?;
        for name in names {
            let reply = self.source.reply().await?;
            // Otherwise the key has changed, and will be copied again.
            if let Some(ttl @ 1..) = self.ttl(&reply)? {
                self.target
                    .put(&[b"PEXPIRE", name, ttl.to_string().as_bytes()]);
                sent += 1;
            }
        }
        self.target.flush().await?;
        for _ in 0..sent {
            self.target.read::<i64>().await?;
        }
        Ok(start.elapsed())
    }
}
