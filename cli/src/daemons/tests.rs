//! Configuration rules that hold for every daemon.

pub(crate) use annulus_cli_base::daemon::testing::{file, parse};

use super::{
    config::File,
    flags::{Daemon, DaemonArgs},
    keys::*,
};
use crate::exit::Kind;

const DAEMONS: [Keys; 10] = [
    SERVE, KV, REDIS, GATEWAY, AGENT, MOVER, POSTGRES, RELAY, HAPROXY, UI,
];

#[test]
fn every_daemon_takes_a_file_and_rejects_an_unknown_key() {
    let file = file("tls_crt = 'a'");
    for keys in DAEMONS {
        let line = format!("annulus {} --config a.toml", keys.0);
        let parsed = crate::command().try_get_matches_from(line.split(' '));
        parsed.expect(keys.0);
        let loaded = File::load(Some(file.path()), keys);
        let failure = loaded.err().expect(keys.0);
        assert_eq!(failure.kind(), Kind::Usage);
        let expected = "unknown key `tls_crt`; did you mean `tls_cert`?";
        assert!(failure.to_string().contains(expected), "{failure}");
    }
}

#[test]
fn the_configuration_reference_lists_every_key_of_the_daemons_other_than_serve() {
    let page = "/../docs/reference/configuration.md";
    let page = std::fs::read_to_string(env!("CARGO_MANIFEST_DIR").to_owned() + page).expect(page);
    for key in DAEMONS[1..].iter().flat_map(|keys| keys.known()) {
        let is_hidden = key == "replicate_delay_ms";
        assert!(is_hidden || page.contains(&format!("`{key}`")), "{key}");
    }
}

#[test]
fn the_endpoints_flag_overrides_the_file_but_its_default_does_not() {
    for (flags, expected) in [("", "a:1 b:1"), ("--endpoints c:1", "c:1")] {
        let (global, _, file) = parse::<DaemonArgs>(flags, "control = 'a:1, b:1'");
        let file = File::load(Some(file.path()), RELAY).expect("known keys");
        let global = file.global(&global).expect("valid");
        assert_eq!(global.endpoints.join(" "), expected);
    }
}

#[test]
fn plaintext_on_a_non_loopback_address_needs_insecure() {
    for (flags, text, allowed) in [
        ("--listen 0.0.0.0:7001", "", false),
        ("", "listen = '0.0.0.0:7001'", false),
        ("--listen 0.0.0.0:7001 --insecure", "", true),
        ("--listen 0.0.0.0:7001", "insecure = true", true),
        ("--listen [::1]:7001", "", true),
    ] {
        let (global, args, _file) = parse::<DaemonArgs>(flags, text);
        let daemon = Daemon::load(&global, &args, RELAY).expect("known keys");
        assert_eq!(daemon.listen().is_ok(), allowed, "{flags} {text}");
    }
}
