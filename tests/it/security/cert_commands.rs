//! `annulus cert`, the TLS settings and `dev --tls`, through the binary.

use std::{fs, os::unix::fs::PermissionsExt, process::Command};

use tempfile::TempDir;

/// A working directory with a CA and the certificate `admin/a`.
struct Home(TempDir);

impl Home {
    fn new() -> Self {
        let home = Self(TempDir::new().expect("a directory"));
        check(&mut home.annulus("cert init --dir ."), 0, "ca.crt");
        check(
            &mut home.annulus("cert issue --dir . --role admin --name a"),
            0,
            "annulus://admin/a",
        );
        home
    }

    fn annulus(&self, args: &str) -> Command {
        let mut command = Command::new(crate::BINARY);
        command.current_dir(&self.0).args(args.split(' '));
        command
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).expect("a file")
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).expect("a writable file");
    }
}

#[track_caller]
fn check(command: &mut Command, code: i32, expected: &str) -> String {
    let output = command.output().expect("the binary");
    let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(text.contains(expected), "{text}");
    text
}

#[test]
fn private_key_files_are_readable_only_by_their_owner_and_never_overwritten() {
    let home = Home::new();
    for (key, args) in [
        ("ca.key", "cert init --dir ."),
        ("a.key", "cert issue --dir . --role viewer --name a"),
    ] {
        let before = home.read(key);
        check(&mut home.annulus(args), 1, "already exists");
        assert_eq!(home.read(key), before);
        let metadata = fs::metadata(home.0.path().join(key)).expect("a file");
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    }
}

#[test]
#[ignore = "slow"]
fn cert_issue_refuses_wildcard_addresses_and_warns_if_a_renewal_changes_hosts_or_rings() {
    let home = Home::new();
    for (args, code, expected, warns) in [
        ("0.0.0.0", 2, "wildcard", false),
        ("::", 2, "wildcard", false),
        ("a,::1", 0, "wrote", false),
        ("::1,a --out same", 0, "wrote", false),
        (
            "a --out hosts",
            0,
            "old: annulus://node/n?ring=r, ::1, a",
            true,
        ),
        ("a,::1 --ring s --out rings", 0, "ring=s", true),
    ] {
        let args = format!("cert issue --dir . --role node --ring r --name n --host {args}");
        let text = check(&mut home.annulus(&args), code, expected);
        assert_eq!(text.contains("warning"), warns, "{text}");
    }
}

#[test]
fn a_tls_flag_overrides_the_environment_which_overrides_the_configuration_file() {
    let home = Home::new();
    home.write("c.toml", "listen = '127.0.0.1:0'\ndata_dir = 'd'\ntls_ca = 'ca.crt'\ntls_cert = 'a.crt'\ntls_key = 'file.key'");
    for daemon in ["serve --id 1", "kv serve"] {
        let mut command = home.annulus(&format!("{daemon} --config c.toml"));
        check(command.env("ANNULUS_TLS_KEY", ""), 2, "file.key");
        check(command.env("ANNULUS_TLS_KEY", "env.key"), 2, "env.key");
        check(command.arg("--tls-key=flag.key"), 2, "flag.key");
    }
}

#[test]
#[ignore = "slow"]
fn errors_and_help_do_not_print_a_secret_that_was_passed_in_the_wrong_place() {
    let home = Home::new();
    let key = home.read("a.key");
    let secret = key.lines().nth(1).expect("a line of base64");
    let url = format!("redis://user:{secret}@127.0.0.1:1");
    home.write("c.toml", &format!("tls_key = {key:?} x"));
    for (args, last, code, expected) in [
        ("redis serve", "--help", 0, "ANNULUS_TLS_KEY"),
        ("redis serve", &url, 2, "unexpected argument"),
        ("status --tls-key", &key, 2, "path of a file"),
        (
            "status --tls-ca ca.crt --tls-cert",
            "a.crt",
            2,
            "path of a file",
        ),
        ("serve --config", "c.toml", 2, "path of a file"),
    ] {
        let mut command = home.annulus(args);
        command
            .arg(last)
            .env("ANNULUS_TLS_KEY", &key)
            .env("ANNULUS_REDIS_SERVER", &url);
        assert!(
            !check(&mut command, code, expected).contains(secret),
            "{args}"
        );
    }
}

#[test]
#[ignore = "long(cluster): runs the whole demo"]
fn the_demo_runs_over_tls_without_a_denied_call() {
    annulus_tests::cluster_limit::wait_for_turn();
    let home = Home::new();
    let mut command = home.annulus("dev --tls --short --key-count 2000 --data-dir demo");
    // The demo must not pass its own TLS environment to the daemons that it starts, where this would fail.
    check(
        command.env("ANNULUS_TLS_MODE", "invalid"),
        0,
        "mutual TLS is on",
    );
    for name in ["s1", "s2", "s3", "n1"] {
        let log = home.read(&format!("demo/logs/{name}.log"));
        assert!(!log.contains("denied"), "{log}");
    }
}
