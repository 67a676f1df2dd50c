//! The operators' tasks for one node, from the admin call to the node's answer.

use std::collections::BTreeMap;

use annulus_proto::v1::{NodeTask, TaskOrder, TaskResult};
use tokio::sync::oneshot;

/// The tasks of one control stream. They end with it, so that none reaches a later process.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    last_id: u64,
    unsent: Vec<TaskOrder>,
    callers: BTreeMap<u64, oneshot::Sender<TaskResult>>,
}

impl Tasks {
    pub(crate) fn add(&mut self, task: NodeTask) -> oneshot::Receiver<TaskResult> {
        let (caller, result) = oneshot::channel();
        self.last_id += 1;
        let (id, task) = (self.last_id, task.into());
        self.unsent.push(TaskOrder { id, task });
        self.callers.insert(id, caller);
        result
    }

    /// The tasks to send, without those whose callers have given up.
    pub(crate) fn take_unsent(&mut self) -> Vec<TaskOrder> {
        self.callers.retain(|_, caller| !caller.is_closed());
        let mut unsent = std::mem::take(&mut self.unsent);
        unsent.retain(|order| self.callers.contains_key(&order.id));
        unsent
    }

    pub(crate) fn finish(&mut self, result: TaskResult) {
        if let Some(caller) = self.callers.remove(&result.id) {
            drop(caller.send(result));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_is_sent_once_and_only_while_its_caller_waits() {
        let mut tasks = Tasks::default();
        drop(tasks.add(NodeTask::AcceptOldData));
        let mut waiting = tasks.add(NodeTask::Scrub);
        let [order] = tasks.take_unsent().try_into().unwrap();
        assert_eq!(order.task(), NodeTask::Scrub);
        assert!(tasks.take_unsent().is_empty());
        tasks.finish(TaskResult {
            id: order.id,
            ..TaskResult::default()
        });
        assert_eq!(waiting.try_recv().unwrap().id, order.id);
    }
}
