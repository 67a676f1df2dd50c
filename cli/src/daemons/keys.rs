//! The keys of each daemon's configuration file. See `docs/reference/configuration.md`.

use annulus_control_plane::config::KEYS as SERVER;

/// A subcommand and its keys, in space-separated groups. Keys in tables are dotted.
#[derive(Clone, Copy)]
pub struct Keys(pub &'static str, pub &'static [&'static str]);

const GLOBAL: &str = "control tls_ca tls_cert tls_key";
const DAEMON: &str = "listen metrics_listen insecure tls_mode";
const SECRETS: &str = "insecure_secrets";
const NODE: &str = "ring node zone weight advertise data_dir";
const COPYING: &str =
    "copy_bytes_per_second serve_bytes_per_second zone_bytes_per_second copy_streams serve_streams";
const KV_ONLY: &str = "engine memory ease_copies shadow_reads replicate_delay_ms";
const REDIS_ONLY: &str = "server server_ca server_cert server_key service keep_on_restart";
const GATEWAY_ONLY: &str = "ring databases password_file listen_cert listen_key listen_ca server_url \
    server_ca server_cert server_key cache_dir near_cache strict_multi strict_scripts request_timeout \
    symfony_tags max_clients max_message max_buffers no_hot_keys";
const AGENT_ONLY: &str = "service health hooks hook_timeout drain_on_exit";
const JOIN: &str = "join operator_cert operator_key";
const STOP: &str = "stop_timeout restart_window";
const MOVING: &str =
    "ring name fence_timeout copy_timeout stop_timeout lease metrics_listen probe_stores";
const RELAY_ONLY: &str = "upstream rings cache_dir watch_streams watch_streams_per_address";

pub const SERVE: Keys = Keys("serve", SERVER);
pub const KV: Keys = Keys(
    "kv serve",
    &[NODE, DAEMON, GLOBAL, COPYING, JOIN, STOP, KV_ONLY],
);
pub const REDIS: Keys = Keys(
    "redis serve",
    &[
        NODE, DAEMON, GLOBAL, COPYING, JOIN, STOP, SECRETS, REDIS_ONLY,
    ],
);
pub const GATEWAY: Keys = Keys("redis proxy", &[DAEMON, GLOBAL, SECRETS, GATEWAY_ONLY]);
pub const AGENT: Keys = Keys("agent", &[NODE, DAEMON, GLOBAL, AGENT_ONLY, JOIN, SECRETS]);
pub const MOVER: Keys = Keys("mover", &[MOVING, GLOBAL, "exec args sizes report_output"]);
pub const POSTGRES: Keys = Keys(
    "postgres mover",
    &[
        MOVING,
        GLOBAL,
        "tables copy_bytes_per_second insecure_secrets",
    ],
);
pub const RELAY: Keys = Keys("relay", &[DAEMON, GLOBAL, RELAY_ONLY]);
pub const HAPROXY: Keys = Keys("haproxy sync", &["ring dir socket probes", GLOBAL]);
pub const UI: Keys = Keys("ui", &["listen stuck_after lag_after no_probe", GLOBAL]);

impl Keys {
    pub fn known(self) -> Vec<&'static str> {
        self.1.iter().flat_map(|group| group.split(' ')).collect()
    }
}
