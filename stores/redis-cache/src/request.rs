//! Requests whose epoch a Lua script checks inside Redis: the Rust side of `lua/fence.lua` and
//! `lua/transfer.lua`.

use std::sync::LazyLock;

use annulus_ring::{Lookup, NodeId};
use bytes::Bytes;
use redis::{
    Cmd, Connection, ErrorKind, FromRedisValue, RedisResult, Script, ToRedisArgs, Value, cmd, pipe,
};

use crate::{
    entry::Entry,
    fence::{COPY_KEY, FENCE_KEY},
    server::{Server, ServerError},
};

/// The largest key and dump that fit in one message between agents.
pub(crate) const MAX_ENTRY_BYTES: usize = annulus_proto::MAX_MESSAGE_BYTES - (1 << 20);
/// A dump call ends its reply early after this many bytes.
const DUMP_BYTES: usize = 1 << 20;

static SCRIPT: LazyLock<Script> = LazyLock::new(|| {
    Script::new(concat!(
        include_str!("../lua/fence.lua"),
        include_str!("../lua/transfer.lua")
    ))
});

/// Why a request did not run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejected {
    #[error("the request's epoch is outdated")]
    Stale,
    #[error("the agent has not opened the slot in Redis")]
    Unready,
    #[error(transparent)]
    Server(#[from] ServerError),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Dumped {
    Entry(Entry),
    Absent,
    TooLarge,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Restored {
    Stored,
    /// Not stored, because a client wrote or deleted the key during the copy.
    Superseded,
    Full,
    /// Not stored, because the server no longer knows which keys clients wrote during the copy.
    Closed,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Write<'a> {
    /// A `ttl_ms` of 0 means no TTL.
    Set {
        value: &'a [u8],
        ttl_ms: u64,
    },
    Delete,
}

/// A server, and the snapshot whose epoch the requests carry.
#[derive(Clone, Copy)]
pub(crate) struct Stamped<'a> {
    server: &'a Server,
    lookup: &'a Lookup,
    node: Option<&'a NodeId>,
}

impl Server {
    pub(crate) fn at<'a>(&'a self, lookup: &'a Lookup) -> Stamped<'a> {
        Stamped {
            server: self,
            lookup,
            node: None,
        }
    }
}

impl<'a> Stamped<'a> {
    /// Names the node that the requests are for. Another node's server rejects them as unready.
    pub(crate) fn of(self, node: &'a NodeId) -> Self {
        Self {
            node: Some(node),
            ..self
        }
    }

    /// Reads `keys`. `down` is whether the snapshot marks this server's node as down.
    pub(crate) fn get(self, keys: &[&[u8]], down: bool) -> Result<Vec<Option<Vec<u8>>>, Rejected> {
        self.run("get a key", [self.command("get", keys, down)])
    }

    /// Whether the keys exist on an incoming replica. Counts toward the hit ratio, which shows how warm
    /// that replica is.
    pub(crate) fn probe(self, keys: &[&[u8]]) -> Result<Vec<bool>, Rejected> {
        self.run("look up a key", [self.command("probe", keys, None::<u8>)])
    }

    /// Sets or deletes a key, and returns the version of the write. For the owner, `order` is `first`,
    /// or `only` if there are no other replicas. For the others, it is the version that the owner
    /// returned.
    pub(crate) fn write(
        self,
        key: &[u8],
        write: Write<'_>,
        order: &str,
    ) -> Result<String, Rejected> {
        let (doing, command) = match write {
            Write::Set { value, ttl_ms } => (
                "set a key",
                self.command("set", &[key], (order, value, ttl_ms)),
            ),
            Write::Delete => ("delete a key", self.command("del", &[key], order)),
        };
        let reply = self.server.once(doing, script([command]))?;
        Ok(self.results(reply)?.pop().unwrap_or_default())
    }

    /// Dumps the first key, and as many more as fit in one reply.
    pub(crate) fn dump(self, keys: &[impl AsRef<[u8]>]) -> Result<Vec<Dumped>, Rejected> {
        let command = self.command("dump", keys, (MAX_ENTRY_BYTES, DUMP_BYTES));
        let dumps: Vec<(i64, Vec<u8>)> = self.run("dump entries", [command])?;
        Ok(dumps
            .into_iter()
            .map(|(ttl, dump)| dumped(ttl, dump.into()))
            .collect())
    }

    pub(crate) fn restore(self, entries: &[(Bytes, Entry)]) -> Result<Vec<Restored>, Rejected> {
        let commands = entries
            .iter()
            .map(|(key, entry)| self.command("restore", &[key], (entry.ttl_ms, &entry.dump[..])));
        let words: Vec<String> = self.run("restore entries", commands)?;
        let outcome = |word: &String| match word.as_str() {
            "restored" => Restored::Stored,
            "superseded" => Restored::Superseded,
            "full" => Restored::Full,
            _ => Restored::Closed,
        };
        Ok(words.iter().map(outcome).collect())
    }

    fn command(self, operation: &str, keys: &[impl AsRef<[u8]>], args: impl ToRedisArgs) -> Cmd {
        let mut command = cmd("EVALSHA");
        command.arg((SCRIPT.get_hash(), keys.len() + 2, FENCE_KEY, COPY_KEY));
        for key in keys {
            command.arg(key.as_ref());
        }
        let snapshot = self.lookup.snapshot();
        let operation = match self.node {
            Some(node) => format!("{operation} {}/{node}", snapshot.ring),
            None => operation.to_owned(),
        };
        command.arg((operation, snapshot.generation.0, snapshot.epoch.0));
        for key in keys {
            command.arg(self.lookup.slot(key.as_ref()).0);
        }
        command.arg(args);
        command
    }

    /// Sends the commands in one pipeline and concatenates their results.
    fn run<T: FromRedisValue>(
        self,
        doing: &'static str,
        commands: impl IntoIterator<Item = Cmd>,
    ) -> Result<Vec<T>, Rejected> {
        self.results(self.server.with(doing, script(commands))?)
    }

    fn results<T>(self, reply: Reply<T>) -> Result<Vec<T>, Rejected> {
        match reply {
            Reply::Done(results) => Ok(results),
            Reply::Stale => Err(Rejected::Stale),
            Reply::Unready => Err(Rejected::Unready),
            Reply::Unfenced => {
                self.server.reconnect();
                Err(Rejected::Unready)
            }
        }
    }
}

/// A call that sends `commands`, and loads the script if the server lacks it.
fn script<T: FromRedisValue>(
    commands: impl IntoIterator<Item = Cmd>,
) -> impl Fn(&mut Connection) -> RedisResult<Reply<T>> {
    let mut pipeline = pipe();
    pipeline.ignore_errors();
    for command in commands {
        pipeline.add_command(command);
    }
    move |connection| match decode(pipeline.query(connection)?) {
        Err(error) if error.code() == Some("NOSCRIPT") => {
            SCRIPT.load(connection)?;
            decode(pipeline.query(connection)?)
        }
        result => result,
    }
}

enum Reply<T> {
    Done(Vec<T>),
    Stale,
    Unready,
    /// The server holds no slot list for this node, so the connection may lead to the wrong server.
    Unfenced,
}

fn decode<T: FromRedisValue>(replies: Vec<Value>) -> RedisResult<Reply<T>> {
    let mut results = Vec::new();
    for reply in replies {
        let reply = Vec::<Value>::from_redis_value(reply.extract_error()?)?;
        match reply[..] {
            [Value::Int(0), _, _, ..] => {}
            [Value::Int(1), _] => return Ok(Reply::Stale),
            [Value::Int(2), Value::Int(0)] => return Ok(Reply::Unfenced),
            [Value::Int(2), _] => return Ok(Reply::Unready),
            _ => return Err((ErrorKind::UnexpectedReturnType, "unexpected script reply").into()),
        }
        for value in reply.into_iter().skip(2) {
            results.push(T::from_redis_value(value)?);
        }
    }
    Ok(Reply::Done(results))
}

fn dumped(ttl: i64, dump: Bytes) -> Dumped {
    let ttl_ms = match ttl {
        -3 => return Dumped::TooLarge,
        -2 => return Dumped::Absent,
        -1 => 0,
        // RESTORE takes 0 to mean no TTL.
        _ => ttl.unsigned_abs().max(1),
    };
    Dumped::Entry(Entry { ttl_ms, dump })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dump_keeps_the_remaining_ttl_or_its_absence() {
        for (ttl, ttl_ms) in [(1_500, 1_500), (0, 1), (-1, 0)] {
            let dump = Bytes::new();
            assert_eq!(
                dumped(ttl, Bytes::new()),
                Dumped::Entry(Entry { ttl_ms, dump })
            );
        }
        assert_eq!(dumped(-2, Bytes::new()), Dumped::Absent);
    }
}
