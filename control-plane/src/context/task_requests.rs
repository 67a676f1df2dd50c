//! The leader's memory of recent task requests, through which a request's attempts share one answer.

use std::{collections::VecDeque, sync::Arc};

use annulus_proto::v1::{NodeTaskRequest, NodeTaskResponse};
use parking_lot::Mutex;
use tonic::Status;

/// The number of requests to remember. The audit trail answers for older ones.
const KEPT: usize = 1_024;

/// What the attempts of one request have achieved.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Whether the node may have received the task.
    pub(crate) is_started: bool,
    pub(crate) answer: Option<Result<NodeTaskResponse, Box<Status>>>,
}

/// An attempt holds this lock while it runs.
type SharedProgress = Arc<tokio::sync::Mutex<Progress>>;

#[derive(Debug, Default)]
pub(crate) struct TaskRequests(Mutex<VecDeque<(u64, NodeTaskRequest, SharedProgress)>>);

impl TaskRequests {
    /// The progress of `request` in the Raft term `term`. A request without an ID is always new.
    pub(crate) fn progress(&self, term: u64, request: &NodeTaskRequest) -> SharedProgress {
        if request.request_id.is_empty() {
            return SharedProgress::default();
        }
        let mut recent = self.0.lock();
        let known = recent
            .iter()
            .find(|(at, seen, _)| *at == term && seen == request);
        if let Some((.., progress)) = known {
            return Arc::clone(progress);
        }
        if recent.len() == KEPT {
            recent.pop_front();
        }
        let progress = SharedProgress::default();
        recent.push_back((term, request.clone(), Arc::clone(&progress)));
        progress
    }
}
