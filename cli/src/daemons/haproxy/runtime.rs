//! Compares a running HAProxy with the ring, and updates it.
//!
//! HAProxy's replies have no status codes and their wording is not specified, so every change is confirmed
//! by reading the state back.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tracing::warn;

use super::{
    files::{Files, SERVER_OPTIONS},
    routes::Table,
    socket::{self, rejected},
};

type Result<T = ()> = std::result::Result<T, String>;

/// A command and its payload must fit `tune.bufsize`. This leaves room for the command in 4 KiB.
const PAYLOAD_BYTES: usize = 3072;
/// Limits the cost of reading a map whose version and size have not changed.
const MAP_LINES_PER_SECOND: u64 = 1 << 14;
/// How many times in a row an update starts when reloads interrupt it.
const ATTEMPTS: usize = 3;
/// Bits of `srv_admin_state` that `enable server` clears. Others, such as `disabled` in a file, stay set.
const FORCED_MAINTENANCE: u32 = 0x01;
const FORCED_DRAIN: u32 = 0x08;

pub(super) struct Runtime<'a> {
    files: &'a Files,
    verified: Option<VerifiedMap>,
    warned_unlabeled: bool,
}

/// The last map that was read from HAProxy and found correct.
struct VerifiedMap {
    pid: String,
    /// The map's row in `show map`, with its version and size.
    summary: String,
    lines: Arc<Vec<String>>,
    until: Instant,
}

struct Server {
    address: Option<SocketAddr>,
    admin_state: u32,
    weight: u32,
}

impl<'a> Runtime<'a> {
    pub fn new(files: &'a Files) -> Self {
        Self {
            files,
            verified: None,
            warned_unlabeled: false,
        }
    }

    /// Brings HAProxy up to date. Succeeds only if its current worker routes as `table` says.
    pub async fn apply(&mut self, table: &Table) -> Result {
        for _ in 0..ATTEMPTS {
            let pid = self.pid().await?;
            let result = self.update(&pid, table).await;
            // After a reload, some of the commands went to a worker that no longer takes requests.
            if self.pid().await? == pid {
                return result;
            }
        }
        Err(format!(
            "several HAProxy processes answered at {}; give each HAProxy its own socket",
            self.files.socket
        ))
    }

    async fn pid(&self) -> Result<String> {
        let info = self.send("show info").await?;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid: "));
        pid.map(str::to_owned).ok_or_else(|| {
            format!(
                "{} does not answer `show info`; pass a `stats socket` as --socket, not the master socket",
                self.files.socket
            )
        })
    }

    async fn update(&mut self, pid: &str, table: &Table) -> Result {
        let reply = self.send("show cli level").await?;
        let level = reply.rsplit(' ').next().unwrap_or_default();
        let running = match level {
            "user" => None,
            _ => self.running_hashing().await?,
        };
        let wanted = table.hashing.to_string();
        // Only a reload changes how HAProxy hashes. Until then it gets no routes, because they would lead
        // to the wrong nodes.
        let map = match &running {
            Some(running) if *running != wanted => Arc::default(),
            _ => Arc::clone(&table.map),
        };
        let routes = self.update_routes(pid, table, &map).await;
        let hashing = match running {
            Some(running) if running == wanted => Ok(()),
            Some(running) => Err(format!(
                "HAProxy responds with 503: it hashes with {running}, but the ring with {wanted}; reload HAProxy"
            )),
            None if level == "user" => Err("cannot read HAProxy's hash seed".to_owned()),
            None => Err(
                "HAProxy runs a backend file that does not report its seed; reload HAProxy"
                    .to_owned(),
            ),
        };
        routes.and(hashing).map_err(|error| match level {
            "user" | "operator" => format!(
                "{error}; {} has level {level}, so set `level admin` and reload HAProxy",
                self.files.socket
            ),
            _ => error,
        })
    }

    /// The running HAProxy's hash settings as text, or `None` if they are unknown.
    async fn running_hashing(&mut self) -> Result<Option<String>> {
        let files = self.files;
        let reply = self.send(&format!("get var {}", files.variable)).await?;
        let label = reply
            .split_once("value=<")
            .and_then(|(_, rest)| rest.split_once('>'));
        if let Some((label, _)) = label {
            files.remove_unlabeled();
            return Ok(Some(label.to_owned()));
        }
        let Some(assumed) = files.unlabeled_hashing() else {
            return Ok(None);
        };
        if !std::mem::replace(&mut self.warned_unlabeled, true) {
            warn!(%assumed, "HAProxy runs an older backend file that does not report its seed; reload HAProxy");
        }
        Ok(Some(assumed.to_string()))
    }

    /// Empties the map, on disk and in the running HAProxy, so that every request gets 503.
    pub async fn withdraw_routes(&self) -> Result {
        let on_disk = self.files.clear_map();
        self.run(&format!("clear map {}", self.files.map)).await?;
        on_disk
    }

    /// Adds servers, swaps the map and then removes servers, so that every route has a server.
    async fn update_routes(&mut self, pid: &str, table: &Table, map: &Arc<Vec<String>>) -> Result {
        let backend = &self.files.backend;
        // This comes first so that an HAProxy with another directory's files is left alone.
        let summary = self.map_summary().await?;
        let mut servers = self.servers().await?;
        // A rejected server does not hold back the map, which would misroute the other nodes' requests.
        let mut replies = BTreeMap::new();
        for command in server_commands(backend, table, &servers) {
            let reply = self.send(&command).await?;
            replies.insert(command, reply);
        }
        self.update_map(pid, &summary, map).await?;
        if !replies.is_empty() {
            servers = self.servers().await?;
        }
        for (node, server) in &servers {
            let node = node.as_str();
            if table.servers.contains_key(node) || table.unresolved.contains(node) {
                continue;
            }
            if server.admin_state & FORCED_MAINTENANCE == 0 {
                self.send(&format!("disable server {backend}/{node}"))
                    .await?;
            }
            // HAProxy refuses while the server has connections. No route leads to it, and the next pass
            // tries again.
            self.send(&format!("del server {backend}/{node}")).await?;
        }
        match server_commands(backend, table, &servers).first() {
            Some(command) => {
                let reply = replies.remove(command).unwrap_or_default();
                Err(rejected(command, &reply))
            }
            None => Ok(()),
        }
    }

    async fn servers(&self) -> Result<BTreeMap<String, Server>> {
        let backend = &self.files.backend;
        let state = self.send(&format!("show servers state {backend}")).await?;
        match state.lines().next().unwrap_or_default() {
            "1" => Ok(state.lines().filter_map(parse_server).collect()),
            reply => Err(format!(
                "cannot list the servers of {backend}: HAProxy replied {reply:?}; check that it loads {backend}.cfg"
            )),
        }
    }

    async fn map_summary(&self) -> Result<String> {
        let Files { map, backend, .. } = self.files;
        let (maps, name) = (self.send("show map").await?, format!("({map})"));
        let row = maps.lines().find(|row| row.contains(&name));
        row.map(str::to_owned).ok_or_else(|| {
            format!(
                "HAProxy has not loaded {map}; check --dir, and that HAProxy loads {backend}.cfg"
            )
        })
    }

    async fn update_map(&mut self, pid: &str, summary: &str, lines: &Arc<Vec<String>>) -> Result {
        if self.verified.as_ref().is_some_and(|known| {
            known.pid == pid
                && known.summary == summary
                && Instant::now() < known.until
                && known.lines == *lines
        }) {
            return Ok(());
        }
        // A known map that differs from the new one need not be read.
        let outdated = self
            .verified
            .take()
            .is_some_and(|known| known.lines != *lines);
        let mut summary = summary.to_owned();
        if outdated || !self.has_map(lines).await? {
            self.replace_map(lines).await?;
            summary = self.map_summary().await?;
            if !self.has_map(lines).await? {
                return Err(format!(
                    "{} differs in HAProxy after an update; check that only one sync runs",
                    self.files.map
                ));
            }
        }
        self.verified = Some(VerifiedMap {
            pid: pid.to_owned(),
            summary,
            lines: lines.clone(),
            until: Instant::now() + Duration::from_secs(lines.len() as u64 / MAP_LINES_PER_SECOND),
        });
        Ok(())
    }

    async fn has_map(&self, lines: &[String]) -> Result<bool> {
        let dump = self.send(&format!("show map {}", self.files.map)).await?;
        // A row starts with the entry's ID.
        let entries = dump.lines().filter_map(|row| Some(row.split_once(' ')?.1));
        let mut found = Vec::from_iter(entries);
        let mut wanted = Vec::from_iter(lines.iter().map(|line| line.trim_end()));
        found.sort_unstable();
        wanted.sort_unstable();
        Ok(found == wanted)
    }

    async fn replace_map(&self, lines: &[String]) -> Result {
        let map = &self.files.map;
        let prepare = format!("prepare map {map}");
        let reply = self.send(&prepare).await?;
        let version = reply
            .split_once("New version created:")
            .and_then(|(_, version)| version.trim().parse::<u32>().ok())
            .ok_or_else(|| rejected(&prepare, &reply))?;
        let draft = format!("@{version} {map}");
        let result = self.fill_and_commit(&draft, lines).await;
        if result.is_err() {
            // HAProxy would keep the entries of every failed attempt until the next commit.
            let _ = self.send(&format!("clear map {draft}")).await;
        }
        result
    }

    async fn fill_and_commit(&self, draft: &str, lines: &[String]) -> Result {
        let longest = lines.iter().map(String::len).max().unwrap_or(1);
        for chunk in lines.chunks(PAYLOAD_BYTES / longest) {
            self.run(&format!("add map {draft} <<\n{}", chunk.concat()))
                .await?;
        }
        self.run(&format!("commit map {draft}")).await
    }

    /// Sends a command whose reply is empty on success.
    async fn run(&self, command: &str) -> Result {
        match self.send(command).await?.as_str() {
            "" => Ok(()),
            reply => Err(rejected(command, reply)),
        }
    }

    async fn send(&self, command: &str) -> Result<String> {
        socket::send(&self.files.socket, command).await
    }
}

/// The commands that put every server of `table` in service. Empty if all of them are.
fn server_commands(backend: &str, table: &Table, found: &BTreeMap<String, Server>) -> Vec<String> {
    let mut commands = Vec::new();
    for (node, address) in &table.servers {
        let name = format!("{backend}/{node}");
        let Some(server) = found.get(node.as_str()) else {
            // A new server starts in maintenance.
            commands.push(format!("add server {name} {address} {SERVER_OPTIONS}"));
            commands.push(format!("enable server {name}"));
            continue;
        };
        if server.address != Some(*address) {
            let (ip, port) = (address.ip(), address.port());
            commands.push(format!("set server {name} addr {ip} port {port}"));
        }
        if server.weight != 0 {
            commands.push(format!("set server {name} weight 0"));
        }
        if server.admin_state & (FORCED_MAINTENANCE | FORCED_DRAIN) != 0 {
            commands.push(format!("enable server {name}"));
        }
    }
    commands
}

/// Parses a row of `show servers state`, format 1.
fn parse_server(line: &str) -> Option<(String, Server)> {
    let fields: Vec<_> = line.split(' ').collect();
    let port = fields.get(18)?.parse().ok()?;
    let server = Server {
        address: fields[4].parse().ok().map(|ip| SocketAddr::new(ip, port)),
        admin_state: fields[6].parse().ok()?,
        weight: fields[7].parse().ok()?,
    };
    Some((fields[3].to_owned(), server))
}
