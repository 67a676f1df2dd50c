//! Reads the names of existing keys, for the backlog and for checks of the target.

use std::time::Duration;

use redis::InfoDict;
use tokio::time::Instant;

use super::{
    Import, Phase, Result,
    endpoint::{Connection, Endpoint},
    until,
};
use crate::{server::RESERVED_PREFIX, usage::count};

const PAGE_KEYS: u32 = 1_000;
const SAMPLE_KEYS: u32 = 256;

impl Connection<'_> {
    async fn page(
        &mut self,
        cursor: u64,
        count: u32,
        filter: &[&str],
    ) -> Result<(u64, Vec<Vec<u8>>)> {
        let (cursor, count) = (cursor.to_string(), count.to_string());
        self.call(&[&["SCAN", &cursor, "COUNT", &count], filter].concat())
            .await
    }

    /// Those of `names` whose reply to `PTTL` matches. A gateway's `EXISTS` would hide an error.
    async fn with_ttl(
        &mut self,
        names: Vec<Vec<u8>>,
        matches: fn(i64) -> bool,
    ) -> Result<Vec<Vec<u8>>> {
        for name in &names {
            self.put(&[b"PTTL", name]);
        }
        self.flush().await?;
        let mut found = Vec::new();
        for name in names {
            found.extend(matches(self.read().await?).then_some(name));
        }
        Ok(found)
    }

    /// The databases that have keys, each with their number.
    async fn databases(&mut self) -> Result<Vec<(i64, u64)>> {
        let info: InfoDict = self.call(&["INFO", "keyspace"]).await?;
        let parse = |name: &String| {
            name.strip_prefix("db")?
                .parse()
                .ok()
                .zip(count(&info, name, "keys="))
        };
        Ok(info.keys().filter_map(parse).collect())
    }
}

impl Import {
    pub(super) async fn target_has_keys(&self) -> Result<bool> {
        let (mut connection, mut cursor) = (self.target.connect().await?, 0);
        loop {
            let (next, names) = connection.page(cursor, PAGE_KEYS, &[]).await?;
            if next == 0 || !names.is_empty() {
                return Ok(!names.is_empty());
            }
            cursor = next;
        }
    }

    /// Tries one key of each type among the first keys of `server`.
    pub(super) async fn check_formats(&self, server: &Endpoint) -> Result {
        let mut connection = server.connect().await?;
        for (database, _) in connection.databases().await? {
            connection.select(database).await?;
            for kind in ["hash", "list", "set", "zset", "stream"] {
                let (_, names) = connection.page(0, PAGE_KEYS, &["TYPE", kind]).await?;
                if let Some(name) = names.iter().find(|name| !name.starts_with(RESERVED_PREFIX)) {
                    self.try_format(name).await?;
                }
            }
        }
        Ok(())
    }

    /// Fails if the target lacks one of the first keys of `server`, as it does after a flush of its own.
    pub(super) async fn check_sample(&self, server: &Endpoint) -> Result {
        let (mut connection, mut names) = (server.connect().await?, Vec::new());
        for (database, _) in connection.databases().await? {
            connection.select(database).await?;
            names.extend(connection.page(0, SAMPLE_KEYS, &[]).await?.1);
        }
        names.retain(|name| !name.starts_with(RESERVED_PREFIX));
        let absent = self
            .target
            .connect()
            .await?
            .with_ttl(names, |ttl| ttl == -2)
            .await?;
        // A key in its last second may have expired on the target first.
        let lives_on = |ttl: i64| matches!(ttl, -1 | 1_000..);
        let lost = self.via.connect().await?.with_ttl(absent, lives_on).await?;
        match lost.is_empty() {
            true => Ok(()),
            false => Err(self.target.error("it has lost keys that were copied")),
        }
    }

    /// The target goes first, so that its scan does not find this pass's own copies.
    pub(super) async fn scan_both_sides(&self) -> Result {
        self.progress.borrow_mut().scanned = 0;
        self.enter(Phase::ScanningTarget);
        self.scan(&mut self.target.connect().await?, &[]).await?;
        let mut names = 0;
        for server in &self.servers {
            let databases = server.connect().await?.databases().await?;
            names += databases.iter().map(|(_, keys)| keys).sum::<u64>();
        }
        self.progress.borrow_mut().source_names = names;
        self.progress.borrow_mut().scanned = 0;
        self.enter(Phase::ScanningSource);
        for server in &self.servers {
            self.scan_server(server, &[]).await?;
        }
        Ok(())
    }

    /// Scans every database, because only the proxy knows which one it uses. A name from another costs one
    /// lookup.
    pub(super) async fn scan_server(&self, server: &Endpoint, filter: &[&str]) -> Result {
        let mut connection = server.connect().await?;
        for (database, _) in connection.databases().await? {
            connection.select(database).await?;
            self.scan(&mut connection, filter).await?;
        }
        Ok(())
    }

    async fn scan(&self, connection: &mut Connection<'_>, filter: &[&str]) -> Result {
        let mut cursor = 0;
        loop {
            let rate = self.config.scan_rate.filter(|_| !self.is_finishing.get());
            let count = rate.map_or(PAGE_KEYS, |rate| rate.get().div_ceil(10).min(PAGE_KEYS));
            let start = Instant::now();
            let (next, names) = connection.page(cursor, count, filter).await?;
            for name in &names {
                self.backlog.borrow_mut().add(name);
            }
            self.pages.set(self.pages.get() + 1);
            self.progress.borrow_mut().scanned += names.len() as u64;
            if let Some(rate) = rate {
                let pause = Duration::from_secs(names.len() as u64) / rate.get();
                until(|| start.elapsed() >= pause || self.is_finishing.get()).await;
            }
            self.wait_for_room(names.len()).await;
            if next == 0 {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// Leaves most of the backlog to changes. If those keep it long, the scan still gets half of the copies.
    async fn wait_for_room(&self, added: usize) {
        let (limit, turn) = (
            self.config.max_backlog,
            self.backlog.borrow().completed + 2 * added,
        );
        until(|| {
            let backlog = self.backlog.borrow();
            backlog.bytes() <= limit / if backlog.completed >= turn { 2 } else { 32 }
        })
        .await;
    }
}
