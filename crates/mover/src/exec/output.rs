//! Reads a program's output within bounds, and turns it into the task's result.

use std::{io, process::ExitStatus};

use serde::Deserialize;
use tokio::{
    io::AsyncReadExt as _,
    process::{ChildStderr, ChildStdout},
};

use super::COPY_AGAIN_EXIT_CODE;
use crate::{
    Output, StoreSize, SurveyEntry, TaskError, TaskKind, Token,
    task::{MAX_TEXT_BYTES, one_line},
};

/// Enough for a survey with one entry per slot.
const MAX_STDOUT_MIB: u64 = 16;
/// How much of an invalid standard output an error quotes.
const QUOTED_BYTES: usize = 80;

/// Unknown fields are errors, because a misspelled one would lose its value.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Printed {
    cursor: Option<String>,
    stored_token: Option<Token>,
    entries: Option<Vec<SurveyEntry>>,
}

pub(super) async fn read_bounded(stdout: ChildStdout) -> io::Result<Vec<u8>> {
    let (mut bytes, mut limited) = (Vec::new(), stdout.take((MAX_STDOUT_MIB << 20) + 1));
    limited.read_to_end(&mut bytes).await?;
    if limited.limit() == 0 {
        return Err(io::Error::other(format!(
            "the program wrote more than {MAX_STDOUT_MIB} MiB to standard output"
        )));
    }
    Ok(bytes)
}

pub(super) async fn read_tail(mut stderr: ChildStderr, token: Token, tail: &mut Vec<u8>) {
    let mut chunk = vec![0; 16 * 1_024];
    while let Ok(count @ 1..) = stderr.read(&mut chunk).await {
        let read = &chunk[..count];
        tracing::debug!(%token, stderr = ?String::from_utf8_lossy(read), "program output");
        tail.extend_from_slice(read);
        tail.drain(..tail.len().saturating_sub(MAX_TEXT_BYTES));
        // An endless stream must not use up the scheduler's budget before leases and timers are polled.
        tokio::task::yield_now().await;
    }
}

pub(super) fn interpret(
    kind: TaskKind,
    status: ExitStatus,
    stdout: &[u8],
    stderr: &[u8],
) -> Result<Output, TaskError> {
    let printed = parse(stdout.trim_ascii());
    let stored_token = printed
        .as_ref()
        .ok()
        .and_then(|printed| printed.stored_token);
    let cause = match (status.code(), printed) {
        (Some(0), Err(invalid)) => invalid,
        (Some(0), _) if stored_token.is_some() => {
            "the program exited with 0, but its stored_token reports a refusal".to_owned()
        }
        (Some(0), Ok(Printed { entries: None, .. })) if kind == TaskKind::Survey => {
            "the survey printed no \"entries\"".to_owned()
        }
        (
            Some(0),
            Ok(Printed {
                cursor, entries, ..
            }),
        ) => {
            let entries = entries.unwrap_or_default();
            return Output { cursor, entries }.checked();
        }
        (Some(code), Ok(_)) => format!("exit code {code}"),
        (Some(code), Err(invalid)) => format!("exit code {code}, and {invalid}"),
        (None, _) => format!("the program was killed ({status})"),
    };
    Err(TaskError {
        copy_again: status.code() == Some(COPY_AGAIN_EXIT_CODE),
        stored_token,
        ..failure(&cause, stderr)
    })
}

pub(super) fn sizes(stdout: &[u8]) -> Result<Vec<StoreSize>, TaskError> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Sizes {
        sizes: Vec<StoreSize>,
    }
    let printed = serde_json::from_slice::<Sizes>(stdout);
    let invalid =
        |error| TaskError::new(format!("the JSON on standard output is invalid ({error})"));
    Ok(printed.map_err(invalid)?.sizes)
}

fn parse(stdout: &[u8]) -> Result<Printed, String> {
    match stdout.first() {
        None => Ok(Printed::default()),
        Some(b'{') => serde_json::from_slice(stdout)
            .map_err(|error| format!("the JSON on standard output is invalid ({error})")),
        Some(_) => Err(format!(
            "standard output begins with {:?} instead of a JSON object; write logs to standard error",
            String::from_utf8_lossy(&stdout[..stdout.len().min(QUOTED_BYTES)])
        )),
    }
}

/// `cause`, followed by as much of the end of `stderr` as the servers keep.
pub(super) fn failure(cause: &str, stderr: &[u8]) -> TaskError {
    let cause = one_line(cause, MAX_TEXT_BYTES / 2);
    let tail = one_line(&String::from_utf8_lossy(stderr), usize::MAX);
    let excess = (cause.len() + ": ".len() + tail.len()).saturating_sub(MAX_TEXT_BYTES);
    match (excess..tail.len()).find_map(|start| tail.get(start..)) {
        Some(tail) => TaskError::new(format!("{cause}: {tail}")),
        None => TaskError::new(cause),
    }
}
