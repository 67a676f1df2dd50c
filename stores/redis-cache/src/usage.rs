//! Load figures from `INFO`. Those per slot come from the clients, in the `load` module.

use annulus_agent::Usage;
use redis::{InfoDict, cmd};

use crate::{
    fence::{COPY_KEY, FENCE_KEY, IMPORT_KEY, TAKEOVERS_KEY},
    renames::RENAMES_KEY,
    server::{Server, ServerError},
};

impl Server {
    pub(crate) fn usage(&self) -> Result<Usage, ServerError> {
        self.usage_and_calls().map(|(usage, _)| usage)
    }

    /// Also returns the running total of requests to all of the server's databases.
    pub(crate) fn usage_and_calls(&self) -> Result<(Usage, Option<u64>), ServerError> {
        self.with("read its load", |connection| {
            let info: InfoDict = cmd("INFO").arg("all").query(connection)?;
            let reserved: u64 = cmd("EXISTS")
                .arg((FENCE_KEY, COPY_KEY, IMPORT_KEY, RENAMES_KEY, TAKEOVERS_KEY))
                .query(connection)?;
            let database = format!("db{}", self.database());
            // Memory and command counts cover the whole server.
            let is_dedicated = info
                .keys()
                .all(|name| *name == database || !is_database(name));
            // A request is a script call, or a transaction with one `MGET`.
            let requests: Option<u64> = ["cmdstat_evalsha", "cmdstat_mget"]
                .iter()
                .map(|name| count(&info, name, "calls="))
                .sum();
            let mut usage = Usage::new(
                count(&info, &database, "keys=").map(|keys| keys.saturating_sub(reserved)),
                info.get("used_memory_dataset").filter(|_| is_dedicated),
                requests.filter(|_| is_dedicated),
            );
            usage.memory_room_bytes = match usage.keys {
                // A copy's size is estimated with a part of its source's overhead, so an equal server must not lack that.
                Some(0) if evicts(&info) && is_dedicated => memory_limit(&info),
                _ => memory_room(&info),
            };
            Ok((usage, requests))
        })
    }
}

/// The bytes that `lua/transfer.lua` can restore without a skip or an eviction, if the entries have a TTL.
/// `None` without a limit.
fn memory_room(info: &InfoDict) -> Option<u64> {
    let limit = memory_limit(info)?;
    let ceiling = if evicts(info) { limit } else { limit / 10 * 9 };
    let uncounted = info.get("mem_not_counted_for_evict").unwrap_or(0);
    let used = info.get::<u64>("used_memory")?.saturating_sub(uncounted);
    Some(ceiling.saturating_sub(used))
}

/// Whether the server may evict any key, and is at its limit although it has none.
pub(crate) fn is_starved(info: &InfoDict) -> bool {
    evicts_any(info) && memory_room(info) == Some(0) && !info.keys().any(|name| is_database(name))
}

fn memory_limit(info: &InfoDict) -> Option<u64> {
    info.get::<u64>("maxmemory").filter(|limit| *limit > 0)
}

fn evicts(info: &InfoDict) -> bool {
    let policy = info.get::<String>("maxmemory_policy");
    policy.is_some_and(|policy| policy != "noeviction")
}

fn evicts_any(info: &InfoDict) -> bool {
    let policy = info.get::<String>("maxmemory_policy");
    policy.is_some_and(|policy| policy.starts_with("allkeys"))
}

fn is_database(name: &str) -> bool {
    name.strip_prefix("db")
        .is_some_and(|index| index.parse::<u32>().is_ok())
}

/// Reads a line such as `db0:keys=3,expires=1`. Redis omits the line when the count is zero.
pub(crate) fn count(info: &InfoDict, name: &str, prefix: &str) -> Option<u64> {
    let Some(line) = info.get::<String>(name) else {
        return Some(0);
    };
    line.split(',')
        .find_map(|field| field.strip_prefix(prefix)?.parse().ok())
}
