//! Performs each task by running a program.

mod audit;
mod output;
mod program;
#[cfg(test)]
mod tests;

use std::{
    ffi::OsString,
    io,
    path::PathBuf,
    pin::pin,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use futures::FutureExt as _;
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{
    io::AsyncWriteExt as _,
    process::{Child, Command},
    time::{sleep, timeout},
};

pub use self::program::ProgramError;
use crate::{Audit, Finding, Output, Perform, StoreSize, Task, TaskError, Token};

/// The exit code with which a catch-up or fence asks for a new copy. It is `EX_DATAERR` of `sysexits.h`.
pub const COPY_AGAIN_EXIT_CODE: i32 = 65;

/// How long a program's children, such as a `tee`, may keep its pipes open after its exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `PROGRAM [ARGS] TASK` without a shell, with the task as JSON on standard input.
///
/// Each run has its own process group, which is killed when the task ends or its future is dropped.
/// A failed task's output goes to the log and not into its error, which the servers show to every viewer.
#[derive(Clone, Debug)]
pub struct Exec {
    program: PathBuf,
    args: Vec<OsString>,
    size_interval: Option<Duration>,
    reports_output: bool,
    audits: bool,
}

impl Exec {
    /// Finds the program. A name without a slash is searched for in `PATH`.
    ///
    /// # Errors
    /// [`ProgramError`] if the program or its interpreter is missing or not executable.
    pub fn new(program: impl Into<PathBuf>, args: Vec<OsString>) -> Result<Self, ProgramError> {
        let program = program::find(program.into())?;
        Ok(Self {
            program,
            args,
            size_interval: None,
            reports_output: false,
            audits: true,
        })
    }

    /// Also runs `PROGRAM [ARGS] sizes`, at most this often.
    #[must_use]
    pub fn with_sizes(mut self, interval: Duration) -> Self {
        self.size_interval = Some(interval);
        self
    }

    /// Whether a task's error quotes the end of standard error, and any invalid standard output.
    #[must_use]
    pub fn with_reported_output(mut self, reports_output: bool) -> Self {
        self.reports_output = reports_output;
        self
    }

    /// Whether a mover looks for stores that have lost their records, with a `survey` of each. It does by default.
    #[must_use]
    pub fn with_audits(mut self, audits: bool) -> Self {
        self.audits = audits;
        self
    }

    /// Runs a task. With an error, returns a summary that quotes none of the program's output.
    async fn attempt(&self, task: &Task) -> Result<Output, (TaskError, String)> {
        let failed = |error| (error, "the program failed".to_owned());
        let input = serde_json::to_string(task).map_err(|error| failed(TaskError::new(error)))?;
        let ended = self.run(task.kind.as_str(), input, task.token).await;
        let ended = ended.map_err(failed)?;
        let summary = match ended.status.code() {
            Some(0) => "the program's output is invalid".to_owned(),
            Some(code) => format!("exit code {code}"),
            None => "the program was killed".to_owned(),
        };
        output::interpret(task.kind, ended.status, &ended.stdout, &ended.stderr)
            .map_err(|error| (error, summary))
    }

    /// Logs an error that may quote the program, and keeps only `summary` as its message.
    fn conceal(&self, error: TaskError, summary: &str) -> TaskError {
        if self.reports_output {
            return error;
        }
        tracing::warn!(%error, "the program failed");
        TaskError {
            message: format!("{summary}: the mover's log has the cause"),
            ..error
        }
    }

    /// Runs the program for something other than a task. Returns its standard output if it succeeds.
    pub(crate) async fn output(&self, verb: &str, input: String) -> Result<Vec<u8>, TaskError> {
        let ended = self.run(verb, input, Token::default()).await?;
        if !ended.status.success() {
            return Err(output::failure(&ended.status.to_string(), &ended.stderr));
        }
        Ok(ended.stdout)
    }

    /// `token` labels the program's log entries.
    async fn run(
        &self,
        verb: &str,
        input: String,
        token: Token,
    ) -> Result<std::process::Output, TaskError> {
        let mut child = Command::new(&self.program)
            .args(&self.args)
            .arg(verb)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| {
                TaskError::new(format!("cannot run {}: {error}", self.program.display()))
            })?;
        let _group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
        let mut stderr = Vec::new();
        match communicate(&mut child, input + "\n", token, &mut stderr).await {
            Ok((status, stdout)) => Ok(std::process::Output {
                status,
                stdout,
                stderr,
            }),
            Err(error) => Err(output::failure(&error.to_string(), &stderr)),
        }
    }
}

impl Perform for Exec {
    async fn perform(&self, task: &Task) -> Result<Output, TaskError> {
        let result = self.attempt(task).await;
        result.map_err(|(error, summary)| self.conceal(error, &summary))
    }

    fn audit_interval(&self) -> Option<Duration> {
        self.audits.then_some(audit::INTERVAL)
    }

    async fn audit(&self, audit: &Audit) -> Vec<Finding> {
        self.find_wiped_stores(audit).await
    }

    fn size_interval(&self) -> Option<Duration> {
        self.size_interval
    }

    async fn sizes(&self, map: &Task) -> Vec<StoreSize> {
        let mut input = serde_json::json!(map);
        input["task"] = "sizes".into();
        let printed = self.output("sizes", input.to_string()).await;
        printed
            .and_then(|stdout| output::sizes(&stdout))
            .unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot estimate the stores' sizes");
                Vec::new()
            })
    }
}

/// Kills its processes when it is dropped.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // This fails if all have exited.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Serves all three pipes until the program exits. Returns its status and standard output.
async fn communicate(
    child: &mut Child,
    input: String,
    token: Token,
    tail: &mut Vec<u8>,
) -> io::Result<(ExitStatus, Vec<u8>)> {
    let mut stdin = child.stdin.take().expect("a pipe");
    let stdout = child.stdout.take().expect("a pipe");
    let stderr = child.stderr.take().expect("a pipe");
    let mut writing = pin!(async move { stdin.write_all(input.as_bytes()).await }.fuse());
    let mut tailing = pin!(output::read_tail(stderr, token, tail).fuse());
    let mut running = pin!(async {
        let stdout = tokio::select! {
            biased;
            stdout = output::read_bounded(stdout) => stdout?,
            () = child.wait().then(|_| sleep(DRAIN_TIMEOUT)) => {
                return Err(io::Error::other("the program exited, but left a process running on its standard output"));
            }
        };
        Ok((child.wait().await?, stdout))
    });
    let mut has_tail = false;
    let (status, stdout) = loop {
        tokio::select! {
            biased;
            // A program need not read its task.
            _ = &mut writing => {}
            ended = &mut running => break ended?,
            () = &mut tailing => has_tail = true,
        }
    };
    if !has_tail {
        let limit = if status.success() {
            Duration::ZERO
        } else {
            DRAIN_TIMEOUT
        };
        let _ = timeout(limit, tailing).await;
    }
    Ok((status, stdout))
}
