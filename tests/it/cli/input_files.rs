//! Commands read key lists, traces and TOML as editors and spreadsheets save them.

use std::{
    fs::File,
    process::{Command, Output, Stdio},
};

const KEYS: &str = "user:1\nuser:2\nusér:3\n";
const SNAPSHOT: &[u8] = include_bytes!("../../../proto/fixtures/v1/steady.snapshot");
const LOOKUP: &str = "lookup orders --snapshot snapshot --stdin --lines -o json";
const SIMULATE: &str = "simulate --nodes 3 --slot-bits 4 --no-sweep --no-timing";

/// Runs a command with `content` both on standard input and in a file named `input`.
fn run(line: &str, content: impl AsRef<[u8]>, stdout: Stdio) -> Output {
    let directory = tempfile::tempdir().expect("a directory");
    let input = directory.path().join("input");
    std::fs::write(&input, content).expect("written");
    std::fs::write(directory.path().join("snapshot"), SNAPSHOT).expect("written");
    Command::new(crate::BINARY)
        .args(line.split(' '))
        .current_dir(&directory)
        .stdin(File::open(input).expect("the input"))
        .stdout(stdout)
        .output()
        .expect("it runs")
}

fn stdout(line: &str, content: impl AsRef<[u8]>) -> String {
    let output = run(line, content, Stdio::piped());
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn stderr(line: &str, content: impl AsRef<[u8]>, code: i32) -> String {
    let output = run(line, content, Stdio::piped());
    assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    String::from_utf8(output.stderr).expect("text")
}

fn forms(clean: &str) -> [Vec<u8>; 5] {
    let marked = format!("\u{feff}{clean}");
    [
        clean.replace('\n', "\r\n").into(),
        clean.replace('\n', "\r").into(),
        clean.replace('\n', " \n").into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.into(),
    ]
}

#[test]
fn line_endings_and_encodings_of_input_files_do_not_change_the_output() {
    for (line, clean) in [
        (LOOKUP.to_owned(), KEYS),
        (format!("{LOOKUP} --hex"), "00ff\n\n61\n"),
        (format!("{SIMULATE} --keys input"), KEYS),
        (format!("{SIMULATE} --trace input"), "a,1,2\nb,3,4\n"),
        (
            format!("{SIMULATE} --config input"),
            "seed = 7\nkey_count = 9\n",
        ),
    ] {
        let expected = stdout(&line, clean);
        for form in forms(clean) {
            assert_eq!(stdout(&line, &form), expected, "{line}: {form:?}");
        }
    }
}

#[test]
fn daemons_read_configuration_files_with_any_line_ending_or_byte_order_mark() {
    for line in ["serve --config input", "kv serve --config input"] {
        let clean = "# A comment\nmisspelled = 1\n";
        let expected = stderr(line, clean, 2);
        assert!(expected.contains("misspelled"), "{expected}");
        for form in forms(clean) {
            assert_eq!(stderr(line, form, 2), expected);
        }
    }
}

#[test]
fn lookup_with_the_raw_keys_flag_keeps_spaces_and_carriage_returns() {
    assert_eq!(
        stdout(&format!("{LOOKUP} --raw-keys"), " a\r\n\nb"),
        stdout(&format!("{LOOKUP} --hex"), "20610d\n\n62")
    );
}

#[test]
fn warnings_and_errors_about_input_files_name_the_line_and_the_problem() {
    let trace = format!("{SIMULATE} --trace input");
    for (line, content, code, expected) in [
        (LOOKUP, "a\nb \n", 0, "line 2: ignoring spaces"),
        (
            &format!("{LOOKUP} --hex"),
            "61\nzz",
            2,
            "line 2: \"zz\" is not hex",
        ),
        (
            &trace,
            "a,1,2\nTotal,1,2",
            0,
            "line 2: skipped a totals row",
        ),
        (&trace, "a;1.000;2", 2, "line 1: bytes is \"1.000\""),
        (
            "kv load users --keys input",
            "a\0b\0",
            2,
            "line 1: a NUL byte",
        ),
    ] {
        let text = stderr(line, content, code);
        assert!(text.contains(expected), "{line}: {text}");
    }
}

#[test]
fn commands_exit_quietly_on_a_closed_pipe() {
    for line in [
        LOOKUP,
        &format!("{SIMULATE} --keys input"),
        "simulate generate-trace --lines 50000 --out /dev/stdout",
    ] {
        let (_, writer) = std::io::pipe().expect("a pipe");
        let output = run(line, KEYS, writer.into());
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{line}: {output:?}"
        );
    }
}
