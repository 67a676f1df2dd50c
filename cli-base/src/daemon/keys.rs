//! The keys of a configuration file, and the groups of them that belong to shared flags.

/// A subcommand, its keys in space-separated groups, and the subcommands whose files it may be given by mistake. Keys in
/// tables are dotted.
#[derive(Clone, Copy)]
pub struct Keys(
    pub &'static str,
    pub &'static [&'static str],
    pub &'static [Keys],
);

pub const GLOBAL: &str = "control tls_ca tls_cert tls_key";
pub const DAEMON: &str = "listen metrics_listen insecure tls_mode";
pub const SECRETS: &str = "insecure_secrets";
pub const NODE: &str = "ring node zone weight advertise data_dir";
pub const STOP: &str = "stop_timeout restart_window";

impl Keys {
    pub fn known(self) -> Vec<&'static str> {
        self.1.iter().flat_map(|group| group.split(' ')).collect()
    }
}
