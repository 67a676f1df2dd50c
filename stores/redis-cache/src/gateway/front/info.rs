//! The reply to `INFO`.

use std::time::Instant;

use bytes::Bytes;
use futures::future::join_all;

use super::{Shared, local::version, session::Session};
use crate::gateway::resp::{self, Protocol};

/// Returns the lines of a section.
type Section = fn(&Session) -> String;

const HOT_KEYS: &str = "Hotkeys";
const HIDDEN_POLICY: &str = "hidden without the gateway flag --symfony-tags";

const SECTIONS: [(&str, Section); 8] = [
    ("Server", server),
    ("Clients", clients),
    ("Memory", memory),
    ("Persistence", |_| "loading:0\r\n".into()),
    ("Replication", |_| {
        "role:master\r\nconnected_slaves:0\r\n".into()
    }),
    ("Cluster", |_| "cluster_enabled:0\r\n".into()),
    ("Keyspace", keyspace),
    (HOT_KEYS, hot_keys),
];

fn is_asked(section: &str, asked: &[Bytes]) -> bool {
    let is_named = |name: &str| {
        asked
            .iter()
            .any(|word| word.eq_ignore_ascii_case(name.as_bytes()))
    };
    let wants_all = asked.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    // Monitoring tools store and log all sections, and key names can be secrets.
    is_named(section) || (wants_all && section != HOT_KEYS)
}

/// Gets the figures that [`reply`] needs from the servers.
pub(super) async fn prepare(shared: &Shared, asked: &[Bytes]) {
    if is_asked("memory", asked) || is_asked("keyspace", asked) {
        join_all(shared.rings.iter().map(|ring| ring.refresh_stats())).await;
    }
}

pub(super) fn reply(session: &Session, asked: &[Bytes]) -> Bytes {
    let shown = SECTIONS.iter().filter(|(name, _)| is_asked(name, asked));
    let shown = shown.map(|(name, lines)| format!("# {name}\r\n{}", lines(session)));
    let text = Vec::from_iter(shown).join("\r\n");
    match session.protocol {
        Protocol::Resp2 => resp::string(text),
        Protocol::Resp3 => format!("={}\r\ntxt:{text}\r\n", text.len() + 4).into(),
    }
}

fn server(session: &Session) -> String {
    format!(
        "redis_version:{}\r\nredis_mode:standalone\r\narch_bits:{}\r\nannulus_ring:{}\r\n",
        version(session),
        usize::BITS,
        session.ring.client.ring()
    )
}

fn clients(session: &Session) -> String {
    let count = session.shared.context.metrics.connections.get();
    format!("connected_clients:{count}\r\n")
}

fn memory(session: &Session) -> String {
    let total = session.ring.stats.total();
    let members = (session.ring.view()).map_or(0, |view| view.lookup.snapshot().members.len());
    // Symfony's tag-aware cache stores items only if it finds a suitable policy, and quotes any other in its error.
    // An item can outlive its tag's set, which is on another server, and is then never invalidated.
    let policy = match &total.policy {
        _ if !session.shared.shows_policy => format!("maxmemory_policy:{HIDDEN_POLICY}\r\n"),
        Some(policy) => format!("maxmemory_policy:{policy}\r\n"),
        None => String::new(),
    };
    format!(
        "used_memory:{}\r\nused_memory_rss:{}\r\nmaxmemory:{}\r\n{policy}\
         annulus_servers:{members}\r\nannulus_servers_counted:{}\r\n",
        total.used_memory, total.used_memory_rss, total.maxmemory, total.servers
    )
}

fn hot_keys(session: &Session) -> String {
    let Some(keys) = &session.ring.hot_keys else {
        return "hotkeys_enabled:0\r\n".into();
    };
    let report = keys.borrow_mut().report(Instant::now());
    format!("hotkeys_enabled:1\r\n{report}")
}

fn keyspace(session: &Session) -> String {
    String::from_iter(
        session
            .shared
            .databases
            .iter()
            .filter_map(|(number, ring)| {
                let total = ring.stats.total();
                let (keys, expires, ttl) = (total.keys, total.expires, total.avg_ttl);
                (keys > 0)
                    .then(|| format!("db{number}:keys={keys},expires={expires},avg_ttl={ttl}\r\n"))
            }),
    )
}
