//! Endless or huge input is refused with a short message, under a memory cap and before any connection.

use std::process::Command;

#[test]
fn oversized_input_is_refused_under_a_memory_cap() {
    for (args, expected) in [
        ("kv load r --count 99999999999", "100000000"),
        ("dev --key-count 99999999999", "100000000"),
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
    ] {
        let script = format!("ulimit -d 1000000; exec \"$0\" {args} </dev/zero");
        let output = Command::new("sh")
            .args(["-c", &script, crate::BINARY])
            .env("ANNULUS_ENDPOINTS", annulus_tests::ports::free_endpoint())
            .output()
            .expect("sh runs");
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.len() < 1_000, "{args}: {} bytes", message.len());
        assert_eq!(output.status.code(), Some(2), "{args}: {message}");
        assert!(message.contains(expected), "{args}: {message}");
    }
}
