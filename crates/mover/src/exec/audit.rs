//! Finds stores that have lost their records, with a task that every program already has.
//!
//! A `survey` with the lowest token changes nothing. A store that has kept its records refuses it and names its
//! own token. One that accepts it has been through no task, although the map gives it slots.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::time::timeout;

use super::Exec;
use crate::{Audit, Finding, Member, Origin, Task, TaskKind, Token};

/// Longer than for audits in Rust, because each store costs a process.
pub(super) const INTERVAL: Duration = Duration::from_secs(15);
const TIMEOUT: Duration = Duration::from_secs(20);
const CONCURRENCY: usize = 8;

impl Exec {
    pub(super) async fn find_wiped_stores(&self, audit: &Audit) -> Vec<Finding> {
        let map = &audit.map;
        let holds_slots = |member: &Member| {
            map.groups
                .iter()
                .any(|group| group.new.contains(&member.node))
        };
        let holders: Vec<Member> = map
            .members
            .iter()
            .filter(|member| !member.dead && holds_slots(member))
            .cloned()
            .collect();
        let findings: Vec<Option<Finding>> = stream::iter(holders)
            .map(|member| self.examine(map, member))
            .buffered(CONCURRENCY)
            .collect()
            .await;
        findings.into_iter().flatten().collect()
    }

    async fn examine(&self, map: &Task, member: Member) -> Option<Finding> {
        let task = Task {
            kind: TaskKind::Survey,
            origin: Origin::Recovery,
            token: Token::default(),
            target: Some(member.clone()),
            groups: Vec::new(),
            ..map.clone()
        };
        let unverified = |why: &str| {
            let message = format!("its records cannot be checked, because a survey failed: {why}");
            Some(Finding::new(&member, false, message))
        };
        let Ok(result) = timeout(TIMEOUT, self.attempt(&task)).await else {
            return unverified(&format!("no answer within {TIMEOUT:?}"));
        };
        match result {
            Ok(found) if found.entries.iter().any(|entry| entry.state != "absent") => None,
            Ok(_) => {
                let message = "it has no record of its slots, so it was wiped or replaced";
                Some(Finding::new(&member, true, message.to_owned()))
            }
            Err((error, _)) if error.stored_token.is_some() => None,
            Err((error, summary)) => unverified(&self.conceal(error, &summary).message),
        }
    }
}
