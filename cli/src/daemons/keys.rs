//! The keys of each daemon's configuration file. See `docs/reference/configuration.md`.

pub use annulus_cli_base::daemon::keys::Keys;
use annulus_cli_base::daemon::keys::{DAEMON, GLOBAL, NODE, SECRETS, STOP};
use annulus_control_plane::config::KEYS as SERVER;
use annulus_node::{copying::KEYS as COPYING, join::KEYS as JOIN, serve};

const REDIS_ONLY: &str = "server server_ca server_cert server_key service keep_on_restart \
    empty_on_restart";
const GATEWAY_ONLY: &str = "ring databases password_file listen_cert listen_key listen_ca server_url \
    server_ca server_cert server_key cache_dir near_cache strict_multi strict_rename strict_scripts request_timeout \
    symfony_tags max_clients max_message max_buffers no_hot_keys";
const AGENT_ONLY: &str = "service health hooks hook_timeout drain_on_exit";
const MOVING: &str =
    "ring name fence_timeout copy_timeout stop_timeout lease metrics_listen probe_stores";
const RELAY_ONLY: &str = "upstream rings cache_dir watch_streams watch_streams_per_address";

/// The daemons whose files are most often passed to another.
const COMMON: &[Keys] = &[Keys("serve", SERVER, &[]), serve::KEYS];

const fn daemon(name: &'static str, keys: &'static [&'static str]) -> Keys {
    Keys(name, keys, COMMON)
}

pub const SERVE: Keys = daemon("serve", SERVER);
pub const KV: Keys = daemon(serve::KEYS.0, serve::KEYS.1);
pub const REDIS: Keys = daemon(
    "redis serve",
    &[
        NODE, DAEMON, GLOBAL, COPYING, JOIN, STOP, SECRETS, REDIS_ONLY,
    ],
);
pub const GATEWAY: Keys = daemon("redis proxy", &[DAEMON, GLOBAL, SECRETS, GATEWAY_ONLY]);
pub const AGENT: Keys = daemon("agent", &[NODE, DAEMON, GLOBAL, AGENT_ONLY, JOIN, SECRETS]);
pub const MOVER: Keys = daemon("mover", &[MOVING, GLOBAL, "exec args sizes report_output"]);
pub const POSTGRES: Keys = daemon(
    "postgres mover",
    &[
        MOVING,
        GLOBAL,
        "tables copy_bytes_per_second insecure_secrets",
    ],
);
pub const RELAY: Keys = daemon("relay", &[DAEMON, GLOBAL, RELAY_ONLY]);
pub const HAPROXY: Keys = daemon("haproxy sync", &["ring dir socket probes", GLOBAL]);
pub const UI: Keys = daemon("ui", &["listen stuck_after lag_after no_probe", GLOBAL]);
