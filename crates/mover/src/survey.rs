//! Collects the records of a ring's stores, from which the servers recover its map.

use std::time::Duration;

use annulus_proto::v1;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};

use crate::{Member, Perform, SurveyEntry, Task, TaskError, Token};

/// How many stores are surveyed at a time.
const CONCURRENCY: usize = 4;

/// The surveys of one recovery, as their file has them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Surveys {
    /// The ring's name. After a restore, all rings have the same token.
    pub ring: String,
    /// The token under which every survey ran.
    pub token: Token,
    /// The stores.
    pub members: Vec<Store>,
}

/// A store to survey, and what it has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Store {
    /// The node's name.
    pub node: String,
    /// Its address, as `HOST:PORT`.
    pub address: String,
    /// Its zone. `None` keeps the one that the servers know.
    pub zone: Option<String>,
    /// Its weight. `None` keeps the one that the servers know.
    pub weight: Option<u32>,
    /// Its records.
    pub entries: Vec<SurveyEntry>,
}

impl Surveys {
    /// Runs the recovery's `task` on each of `members`, and on no other store. Each has `timeout` to answer.
    ///
    /// # Errors
    /// Every store whose survey failed, with the reason.
    pub async fn collect(
        performer: &impl Perform,
        task: &Task,
        mut members: Vec<Store>,
        timeout: Duration,
    ) -> Result<Self, Vec<(Store, TaskError)>> {
        let listed: Vec<Member> = members.iter().map(|store| store.as_member(task)).collect();
        let runs = stream::iter(listed.clone()).map(|target| {
            let task = Task {
                target: Some(target),
                members: listed.clone(),
                ..task.clone()
            };
            async move { tokio::time::timeout(timeout, performer.perform(&task)).await }
        });
        let results: Vec<_> = runs.buffered(CONCURRENCY).collect().await;
        let mut failures = Vec::new();
        for (store, result) in members.iter_mut().zip(results) {
            let late = || format!("no answer within {}", humantime::format_duration(timeout));
            match result.unwrap_or_else(|_| Err(TaskError::new(late()))) {
                Ok(output) => store.entries = output.entries,
                Err(error) => failures.push((store.clone(), error)),
            }
            store
                .entries
                .retain(|entry| entry.state != "absent" || entry.activation.is_some());
        }
        if !failures.is_empty() {
            return Err(failures);
        }
        Ok(Self {
            ring: task.ring.clone(),
            token: task.token,
            members,
        })
    }

    /// The surveys for an `AdoptRing` request.
    #[must_use]
    pub fn into_messages(self) -> Vec<v1::MemberSurvey> {
        let message = |store: Store| v1::MemberSurvey {
            node: store.node,
            address: store.address,
            zone: store.zone.unwrap_or_default(),
            weight: store.weight,
            token: Some(self.token.into()),
            entries: store.entries.into_iter().map(Into::into).collect(),
        };
        self.members.into_iter().map(message).collect()
    }
}

impl Store {
    fn as_member(&self, task: &Task) -> Member {
        let known = task.members.iter().find(|member| member.node == self.node);
        let zone = self.zone.as_ref().or(known.map(|member| &member.zone));
        Member {
            node: self.node.clone(),
            address: self.address.clone(),
            zone: zone.cloned().unwrap_or_default(),
            dead: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Output;

    struct ByName;

    impl Perform for ByName {
        async fn perform(&self, task: &Task) -> Result<Output, TaskError> {
            match task.target.as_ref().unwrap().node.as_str() {
                "hung" => std::future::pending().await,
                "down" => Err(TaskError::new("connection refused")),
                _ => Ok(Output::default()),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_fails_or_hangs_does_not_pass_for_an_empty_one() {
        let task = v1::MoveTask {
            task: "survey".to_owned(),
            origin: "recovery".to_owned(),
            token: Some(Token::default().into()),
            ..Default::default()
        };
        let stores = ["hung", "up", "down"].map(|node| Store {
            node: node.to_owned(),
            ..Store::default()
        });
        let (task, timeout) = (Task::try_from(task).unwrap(), Duration::from_secs(5));
        let failures = Surveys::collect(&ByName, &task, stores.into(), timeout)
            .await
            .unwrap_err();
        let lines = failures
            .iter()
            .map(|(store, error)| format!("{}: {error}", store.node));
        assert_eq!(
            Vec::from_iter(lines),
            ["hung: no answer within 5s", "down: connection refused"]
        );
    }
}
