use std::{fs, os::unix::fs::PermissionsExt as _};

use annulus_proto::v1;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;

use super::*;
use crate::Token;

fn task(name: &str) -> Task {
    let task = v1::MoveTask {
        task: name.to_owned(),
        origin: "transition".to_owned(),
        token: Some(v1::MoveToken {
            generation: 1,
            counter: 2,
        }),
        r#move: 7,
        cursor: "$(exit 1) 'x".to_owned(),
        // More than a pipe holds.
        slots: (0..30_000).collect(),
        ..Default::default()
    };
    task.try_into().unwrap()
}

fn shell(script: &str) -> Exec {
    Exec::new("sh", ["-c", script, "sh"].map(OsString::from).into()).unwrap()
}

async fn run(name: &str, script: &str) -> Result<Output, TaskError> {
    let exec = shell(script).with_reported_output(true);
    exec.perform(&task(name)).await
}

#[tokio::test]
async fn an_audit_tells_a_wiped_store_from_one_that_has_records_or_cannot_say() {
    let mut map = task("survey");
    map.members = ["owner", "empty"]
        .map(|node| crate::Member {
            node: node.to_owned(),
            address: String::new(),
            zone: String::new(),
            dead: false,
        })
        .into();
    map.groups = vec![crate::Group {
        slots: vec![0],
        old: Vec::new(),
        new: vec!["owner".to_owned()],
    }];
    let audit = Audit {
        map,
        fenced_slots: Vec::new(),
    };
    let refuse = r#"echo '{"stored_token": {"generation": 1, "counter": 1}}'; exit 1"#;
    for (script, has_diverged) in [
        (refuse, None),
        (
            r#"echo '{"entries": [{"slots": [0], "state": "serving"}]}'"#,
            None,
        ),
        (
            r#"echo '{"entries": [{"slots": [0], "state": "absent"}]}'"#,
            Some(true),
        ),
        (r#"echo '{"entries": []}'"#, Some(true)),
        ("exit 1", Some(false)),
        ("true", Some(false)),
    ] {
        // A higher token would stop the running moves.
        let script = format!(r#"grep -q '"generation":0,"counter":0' || exit 9; {script}"#);
        let findings = shell(&script).audit(&audit).await;
        let found: Vec<_> = findings
            .iter()
            .map(|finding| (finding.node.as_str(), finding.diverged))
            .collect();
        let expected = has_diverged.map(|diverged| ("owner", diverged));
        assert_eq!(found, expected.as_slice(), "{script}");
    }
}

#[tokio::test]
async fn an_error_quotes_none_of_the_programs_output_by_default() {
    for (script, expected, copy_again) in [
        ("echo s3cret >&2; exit 65", "exit code 65", true),
        ("echo s3cret", "output is invalid", false),
        (r#"echo '{"s3cret": 1}'; exit 1"#, "exit code 1", false),
        ("echo s3cret >&2; kill -9 $$", "killed", false),
        ("echo s3cret >&2; yes", "the program failed", false),
    ] {
        let error = shell(script).perform(&task("fence")).await.unwrap_err();
        assert!(error.message.contains(expected), "{script}: {error}");
        assert!(!error.message.contains("s3cret"), "{script}: {error}");
        assert_eq!(error.copy_again, copy_again, "{script}");
    }
}

#[tokio::test]
async fn the_program_gets_the_task_as_its_last_argument_and_as_json() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let script = format!(
        r#"cat >{:?}; printf '{{"cursor": "%s"}}' "$1""#,
        file.path()
    );
    let output = run("catch_up", &script).await.unwrap();
    assert_eq!(output.cursor.as_deref(), Some("catch_up"));
    let input: Value = serde_json::from_reader(io::BufReader::new(file)).unwrap();
    for (field, expected) in [
        ("task", json!("catch_up")),
        ("move", json!(7)),
        ("token", json!({"generation": 1, "counter": 2})),
        ("source", Value::Null),
        ("cursor", json!("$(exit 1) 'x")),
    ] {
        assert_eq!(input.get(field), Some(&expected), "{field}");
    }
}

#[tokio::test]
async fn a_program_need_not_read_or_print_anything() {
    assert_eq!(run("copy", "echo").await, Ok(Output::default()));
}

#[tokio::test]
async fn a_failure_carries_its_exit_code_and_the_stored_token() {
    for (code, copy_again) in [(1, false), (65, true)] {
        let script = format!(
            r#"echo '{{"stored_token": {{"generation": 3, "counter": 4}}}}'; echo no >&2; exit {code}"#
        );
        let expected = TaskError {
            message: format!("exit code {code}: no"),
            copy_again,
            stored_token: Some(Token {
                generation: 3,
                counter: 4,
            }),
        };
        assert_eq!(run("fence", &script).await, Err(expected));
    }
}

#[tokio::test]
async fn the_error_is_the_printable_end_of_standard_error() {
    let script = r"yes é | head -c 1000000 >&2; printf '\377\033[2J\nthe cause\n' >&2; exit 1";
    let message = run("copy", script).await.unwrap_err().message;
    assert!(
        message.starts_with("exit code 1: ") && message.ends_with("the cause"),
        "{message}"
    );
    assert!(
        message.len() <= 1_024 && !message.contains(char::is_control),
        "{message:?}"
    );
}

#[tokio::test]
async fn doubtful_output_fails_the_task() {
    for (name, script, expected) in [
        (
            "copy",
            r#"echo copying; echo '{"cursor": "a"}'"#,
            "write logs to standard error",
        ),
        (
            "copy",
            r#"echo '{} {"cursor": "a"}'"#,
            "trailing characters",
        ),
        (
            "copy",
            r#"echo '{"curser": "a"}'"#,
            "unknown field `curser`",
        ),
        ("copy", r#"echo '{"cursor": 1}'"#, "expected a string"),
        ("copy", r#"printf '{"cursor": "%01025d"}' 1"#, "1025 bytes"),
        (
            "copy",
            r#"echo '{"stored_token": {"generation": 3, "counter": 4}}'"#,
            "refusal",
        ),
        ("copy", "yes", "more than 16 MiB"),
        ("copy", "sleep 600 &", "left a process running"),
        ("copy", "kill -9 $$", "killed"),
        ("survey", "true", "no \"entries\""),
    ] {
        let error = run(name, script).await.expect_err(script);
        assert!(error.message.contains(expected), "{script}: {error}");
    }
}

#[tokio::test]
async fn interrupting_a_task_kills_the_programs_children() {
    let dir = tempfile::tempdir().unwrap();
    let fifo = dir.path().join("fifo");
    run("copy", &format!("mkfifo {fifo:?}")).await.unwrap();
    let script = format!("(sleep 60; echo survived) >{fifo:?} & wait");
    let mut pipe = tokio::select! {
        ended = run("copy", &script) => panic!("{ended:?}"),
        opened = tokio::fs::File::open(&fifo) => opened.unwrap(),
    };
    let mut written = String::new();
    pipe.read_to_string(&mut written).await.unwrap();
    assert_eq!(written, "");
}

#[test]
fn a_program_that_cannot_run_is_refused_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let script = |name: &str, text: &str, mode| {
        let path = dir.path().join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path
    };
    for (program, expected) in [
        (dir.path().join("missing"), "does not exist"),
        (dir.path().to_owned(), "not a file"),
        ("sh mover.sh".into(), "not in PATH"),
        ("Cargo.toml".into(), "write ./Cargo.toml"),
        (script("a", "#!/bin/sh\n", 0o644), "chmod +x"),
        (script("b", "#!/bin/sh\r\n", 0o755), "Windows line ending"),
        (script("c", "#!/no/python\n", 0o755), "/no/python"),
        (script("d", "import sys\n", 0o755), "must begin with"),
    ] {
        let error = Exec::new(program, Vec::new()).expect_err(expected);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test]
async fn sizes_come_from_the_program_and_a_misspelled_field_gives_none() {
    for (field, expected) in [("room_bytes", 1), ("room", 0)] {
        let printed = json!({"sizes": [{"node": "db1", "slots": {"7": 512}, field: 9}]});
        let script = format!(r#"grep -q '"task":"sizes"' && [ "$1" = sizes ] && echo '{printed}'"#);
        let sizes = shell(&script).sizes(&task("survey")).await;
        assert_eq!(sizes.len(), expected);
        for size in sizes {
            assert_eq!((size.slots[&7], size.room_bytes), (512, Some(9)));
        }
    }
}
