//! Endless or huge input is refused with a short message, under a memory cap and before any connection.

use std::process::{Command, Output};

const SNAPSHOT: &[u8] = include_bytes!("../../../proto/fixtures/v1/steady.snapshot");
const LOOKUP: &str = "annulus lookup orders --snapshot snapshot --stdin --lines";

/// Runs a shell script under a memory cap, in an empty directory with a file named `snapshot`.
fn run(script: &str) -> Output {
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("snapshot"), SNAPSHOT).expect("written");
    let script = format!("ulimit -d 1000000; annulus() {{ \"$0\" \"$@\"; }}; {script}");
    Command::new("sh")
        .args(["-c", &script, crate::BINARY])
        .env("ANNULUS_ENDPOINTS", annulus_tests::ports::free_endpoint())
        .current_dir(&directory)
        .output()
        .expect("sh runs")
}

fn assert_refused(script: &str, code: i32, expected: &str) {
    let output = run(script);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(message.len() < 4_000, "{script}: {} bytes", message.len());
    assert_eq!(output.status.code(), Some(code), "{script}: {message}");
    assert!(message.contains(expected), "{script}: {message}");
}

#[test]
#[ignore = "slow"]
fn oversized_input_is_refused_under_a_memory_cap() {
    for (args, expected) in [
        ("kv load r --count 99999999999", "at most 10000000"),
        ("dev --key-count 99999999999", "at most 10000000"),
        ("kv load r --keys /dev/zero --raw-keys", "1048576 bytes"),
        ("dev --keys /dev/zero --raw-keys", "1048576 bytes"),
        ("kv load r --keys /dev/zero", "/dev/zero"),
        ("lookup r --stdin --lines --raw-keys", "1048576 bytes"),
        ("lookup r --stdin --lines", "standard input"),
        ("lookup r --stdin", "1048576 bytes"),
        ("kv get r --stdin", "1048576 bytes"),
        ("kv put r k", "1048576 bytes"),
        ("lookup r --hex $(printf %090000dx 0)", "not hexadecimal"),
        ("lookup r a --lines", "--lines"),
        ("lookup r a --raw-keys", "--raw-keys"),
        ("kv load r --count 10000001", "at most 10000000"),
        ("kv load r --value-bytes 900GB", "1048576 bytes"),
        ("lookup r a --snapshot /dev/zero", "64 MiB"),
        ("serve --config /dev/zero", "4 MiB"),
        ("simulate --config /dev/zero", "4 MiB"),
        ("apply -f -", "4 MiB"),
        ("simulate --trace /dev/zero", "a NUL byte"),
        ("simulate --trace /dev/zero --raw-keys", "65536 bytes"),
        ("simulate --nodes 99999999999", "10,000"),
        ("simulate --key-count 99999999999", "1,000,000,000"),
        (
            "simulate generate-trace --lines 99999999999 --out t",
            "--lines",
        ),
        (
            "status --tls-ca /dev/zero --tls-cert /dev/zero --tls-key /dev/zero",
            "1 MiB",
        ),
    ] {
        assert_refused(&format!("annulus {args} </dev/zero"), 2, expected);
    }
}

#[test]
fn a_backup_that_declares_a_huge_length_is_refused_before_its_content_is_read() {
    let endless = "{ printf 'annulus backup 1 99999999999999 %064d\\n' 0; cat /dev/zero; }";
    for command in [
        "verify /dev/stdin",
        "restore /dev/stdin --data-dir d --id 9 --advertise 127.0.0.1:1",
    ] {
        let script = format!("{endless} | annulus backup {command}");
        assert_refused(&script, 1, "at most 2147483648");
    }
}

#[test]
fn an_endless_redis_certificate_file_is_refused() {
    let script = "annulus redis serve --ring r --node n --zone z --listen 127.0.0.1:0 --data-dir d \
                  --server rediss://$ANNULUS_ENDPOINTS --server-ca /dev/zero";
    assert_refused(script, 1, "4 MiB");
}

#[test]
#[ignore = "slow"]
fn errors_do_not_echo_huge_input() {
    let nested = "printf 'a = %0800000d' 0 | tr 0 [ >input";
    let long_key = "printf 'k%0800000d = 1' 0 >input";
    for (setup, args, expected) in [
        (nested, "serve --config input", "line 1"),
        (nested, "serve --config input -o json", "line 1"),
        (nested, "simulate --config input", "line 1"),
        (nested, "apply -f input", "line 1"),
        (long_key, "serve --config input", "unknown key"),
        (long_key, "kv load r --keys input", "at most 1024"),
        (":", "lookup $(printf %090000d 0) a", "invalid value"),
    ] {
        assert_refused(&format!("{setup}; annulus {args}"), 2, expected);
    }
}

#[test]
fn lookup_streams_an_endless_list_until_its_reader_leaves() {
    let output = run(&format!("yes | {LOOKUP} | head -n 10003"));
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.starts_with("KEY"), "{output:?}");
    let rows = text.lines().filter(|line| line.starts_with("\"y\""));
    assert_eq!(rows.count(), 10_002);
}

#[test]
fn lookup_prints_one_json_array_for_any_number_of_keys() {
    for count in [0, 1, 10_001] {
        let output = run(&format!("seq 1 {count} | {LOOKUP} -o json"));
        let found: Vec<serde_json::Value> =
            serde_json::from_slice(&output.stdout).expect("an array");
        assert_eq!(found.len(), count);
        for (index, found) in found.iter().enumerate() {
            assert_eq!(found["key_hex"], hex::encode((index + 1).to_string()));
        }
    }
}
