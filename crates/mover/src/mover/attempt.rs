//! One claim: its work, the renewals of its lease, and the report of its result.

use std::{future::pending, time::Duration};

use annulus_client::AdminClient;
use annulus_proto::v1::{self, finish_task_request::TaskResult};
use tokio::time::{Instant, sleep};
use tracing::{Instrument as _, info, info_span, warn};

use super::{Mover, RETRY_DELAY, is_transient};
use crate::{
    Output, Perform, Task, TaskError, TaskKind, Token,
    task::{MAX_TEXT_BYTES, one_line},
};

/// A fifth of the shortest lease. A renewal is also how a mover learns that its task was canceled.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);

impl<P: Perform> Mover<P> {
    /// Performs a claimed task, and after a fence also its activation.
    pub(super) async fn see_through(&self, task: v1::MoveTask) {
        self.metrics.running.inc();
        let mut next = Some(task);
        while let Some(task) = next {
            let token = Token::from(task.token.unwrap_or_default());
            let span = info_span!("move", id = task.r#move, task = %task.task, %token);
            self.remember(&task.cluster, token);
            next = self.attempt(task, token).instrument(span).await;
        }
        self.metrics.running.dec();
    }

    /// Returns the task that the servers claimed next for this mover.
    async fn attempt(&self, task: v1::MoveTask, token: Token) -> Option<v1::MoveTask> {
        let admin = self.client_of(&task.cluster);
        let (result, kind) = match Task::try_from(task) {
            Ok(task) => (self.work(&admin, &task).await?, Some(task.kind)),
            Err(error) => (Err(TaskError::new(error)), None),
        };
        let is_fenced = kind.is_some_and(|kind| {
            kind == TaskKind::Fence || (kind.restores_service() && result.is_err())
        });
        let request = self.finish_request(token, kind, result);
        tokio::select! {
            biased;
            next = report(&admin, request) => next,
            () = self.last_call_timeout(), if !is_fenced => None,
        }
    }

    /// Returns `None` if the claim ended first, so that there is nothing to report.
    async fn work(&self, admin: &AdminClient, task: &Task) -> Option<Result<Output, TaskError>> {
        let [source, target] = [&task.source, &task.target]
            .map(|member| member.as_ref().map(|member| member.node.as_str()));
        info!(source, target, slots = task.slots.len(), "task started");
        let began = Instant::now();
        let (label, result) = tokio::select! {
            biased;
            () = self.interruption(task.kind) => {
                ("interrupted", Some(Err(TaskError::new("the mover is stopping"))))
            }
            result = self.performer.perform(task) => {
                let result = result.and_then(Output::checked);
                (if result.is_ok() { "done" } else { "failed" }, Some(result))
            }
            error = self.time_limit(task.kind) => ("timed_out", Some(Err(error))),
            () = renew_until_ended(admin, task, &self.performer) => ("claim_lost", None),
        };
        let took = began.elapsed();
        self.metrics.count(task.kind, label, took);
        if matches!(result, Some(Ok(_))) {
            info!(?took, "task done");
        }
        result
    }

    async fn time_limit(&self, kind: TaskKind) -> TaskError {
        let (setting, limit) = match self.config.copy_timeout {
            _ if kind == TaskKind::Fence || kind.restores_service() => {
                ("fence", self.config.fence_timeout)
            }
            Some(limit) => ("copy", limit),
            None => pending().await,
        };
        sleep(limit).await;
        let limit = humantime::format_duration(limit);
        TaskError::new(format!(
            "{kind} exceeded the mover's {setting} timeout of {limit}"
        ))
    }

    fn finish_request(
        &self,
        token: Token,
        kind: Option<TaskKind>,
        result: Result<Output, TaskError>,
    ) -> v1::FinishTaskRequest {
        let mut request = v1::FinishTaskRequest {
            ring: self.config.ring.to_string(),
            token: Some(token.into()),
            ..Default::default()
        };
        match result {
            Ok(output) => {
                request.set_result(TaskResult::Done);
                request.cursor = output.cursor;
            }
            Err(error) => {
                request.set_result(match kind {
                    Some(TaskKind::CatchUp | TaskKind::Fence) if error.copy_again => {
                        TaskResult::CopyAgain
                    }
                    _ => TaskResult::Failed,
                });
                request.error = one_line(&error.message, MAX_TEXT_BYTES);
                request.stored_token = error.stored_token.map(Into::into);
            }
        }
        request
    }
}

/// Unreachable servers do not end a claim: a new leader starts every lease again.
async fn renew_until_ended(admin: &AdminClient, task: &Task, performer: &impl Perform) {
    let mut delay = RENEW_INTERVAL;
    loop {
        sleep(delay).await;
        let request = v1::RenewTaskRequest {
            ring: task.ring.clone(),
            token: Some(task.token.into()),
            progress: one_line(
                &performer.progress(task).unwrap_or_default(),
                MAX_TEXT_BYTES,
            ),
        };
        delay = match admin.renew_task(request).await {
            Ok(_) => RENEW_INTERVAL,
            Err(error) if !is_transient(&error) => {
                warn!(%error, "the claim has ended, stopping its work");
                return;
            }
            Err(error) => {
                warn!(%error, "cannot renew the claim, retrying");
                RETRY_DELAY
            }
        };
    }
}

async fn report(admin: &AdminClient, request: v1::FinishTaskRequest) -> Option<v1::MoveTask> {
    if request.result() != TaskResult::Done {
        warn!(error = %request.error, "task failed");
    }
    loop {
        match admin.finish_task(request.clone()).await {
            Ok(response) => return response.next,
            Err(error) if !is_transient(&error) => {
                warn!(%error, "the servers refused the task's result");
                return None;
            }
            Err(error) => warn!(%error, "cannot report the task's result, retrying"),
        }
        sleep(RETRY_DELAY).await;
    }
}
