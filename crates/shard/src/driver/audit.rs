//! Finds the nodes whose records contradict the map, as after a wipe or a restore.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use annulus_mover::{Audit, Finding, Member, Token};
use futures::{StreamExt as _, stream};
use tokio::time::timeout;

use super::{CONCURRENT_NODES, ShardMover, expect_one_replica};
use crate::{
    error::{StepResult, fail},
    locks::lock,
    wire::{Record, Records, State},
};

const INSPECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds the owners that do not answer to `unreachable`.
pub(super) async fn run(
    mover: &ShardMover,
    audit: &Audit,
    unreachable: &mut Vec<String>,
) -> Vec<Finding> {
    let map = &audit.map;
    if let Err(error) = expect_one_replica(map) {
        // `members` has no node, because none can be activated.
        let owner = map.groups.iter().find_map(|group| group.new.first());
        let finding = owner.map(|node| Finding {
            node: node.clone(),
            diverged: true,
            message: error.message,
        });
        return finding.into_iter().collect();
    }
    let reads: Vec<_> = map
        .members
        .iter()
        .map(|member| inspect(mover, audit, member))
        .collect();
    let results: Vec<_> = stream::iter(reads)
        .buffered(CONCURRENT_NODES)
        .collect()
        .await;
    let (mut nodes, mut findings) = (Vec::new(), Vec::new());
    for (member, result) in map.members.iter().zip(results) {
        match result {
            Ok(records) => nodes.push((member, records)),
            // A joining node may not run yet, and its moves report that.
            Err(_) if owned_slots(audit, member).is_empty() => {}
            Err(error) => {
                unreachable.push(member.node.clone());
                findings.push(finding(member, false, error.message));
            }
        }
    }
    let newest = nodes
        .iter()
        .map(|(member, records)| (highest_token(records), *member));
    if let Some((token, member)) = newest.max_by_key(|(token, _)| *token) {
        let earlier = std::mem::replace(&mut *lock(&mover.audited_token), token);
        // That token was stored before this map was read, so no running task explains it.
        if earlier.min(token) > map.token {
            let message = format!(
                "its token {token} is not in the servers' history, so their map may be outdated and the ring \
                 needs a recovery"
            );
            findings.push(finding(member, true, message));
            return findings;
        }
    }
    let mut activations = BTreeMap::new();
    for (slot, record) in nodes.iter().flat_map(|(_, records)| records.by_slot()) {
        if record.token() <= map.token {
            let newest = activations.entry(slot).or_insert(None);
            *newest = record.activation().max(*newest);
        }
    }
    for (member, records) in &nodes {
        let found = contradictions(audit, member, records, &activations);
        if !found.is_empty() {
            findings.push(finding(member, true, found.join("; ")));
        } else if records.awaits_map && !owned_slots(audit, member).is_empty() {
            let message = "it serves none of its slots, because no server has confirmed its map since it \
                           started; check its endpoints, and do not recover the ring";
            findings.push(finding(member, true, message.to_owned()));
        }
    }
    findings
}

async fn inspect(mover: &ShardMover, audit: &Audit, member: &Member) -> StepResult<Records> {
    let records = timeout(INSPECT_TIMEOUT, mover.inspect(&audit.map, member)).await;
    records.unwrap_or_else(|_| fail(format!("no response within {INSPECT_TIMEOUT:?}")))
}

fn highest_token(records: &Records) -> Token {
    let listed = records
        .groups
        .iter()
        .filter_map(|group| group.record.as_ref()?.token);
    listed
        .chain(records.token)
        .map(Token::from)
        .max()
        .unwrap_or_default()
}

fn owned_slots(audit: &Audit, member: &Member) -> BTreeSet<u32> {
    let groups = audit.map.groups.iter();
    let owned = groups.filter(|group| group.new.first() == Some(&member.node));
    owned
        .flat_map(|group| group.slots.iter().copied())
        .collect()
}

/// `activations` has each slot's last activation on any node.
fn contradictions(
    audit: &Audit,
    member: &Member,
    records: &Records,
    activations: &BTreeMap<u32, Option<Token>>,
) -> Vec<String> {
    let (owned, by_slot) = (owned_slots(audit, member), records.by_slot());
    let unlisted = Record {
        token: records.token,
        ..Record::default()
    };
    let mut slots_by_problem: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    let slots: BTreeSet<u32> = owned.iter().chain(by_slot.keys()).copied().collect();
    for slot in slots {
        let record = by_slot.get(&slot).copied().unwrap_or(&unlisted);
        let is_paused = matches!(record.state(), State::Fenced | State::Staged)
            && audit.fenced_slots.contains(&slot);
        // A task has touched the slot since the map was read.
        if record.token() > audit.map.token || is_paused {
            continue;
        }
        let problem = match owned.contains(&slot) {
            true if !record.is_serving() => "belong to it, but it does not serve them",
            true if activations
                .get(&slot)
                .is_some_and(|last| *last > record.activation()) =>
            {
                "are served from a copy that predates their last move"
            }
            false if record.state() == State::Serving => {
                "were open here although another member owns them, and may have taken writes"
            }
            _ => continue,
        };
        slots_by_problem.entry(problem).or_default().push(slot);
    }
    let lost = (records.identity.is_none() && !owned.is_empty())
        .then(|| "it has lost its records".to_owned());
    let problems = slots_by_problem.into_iter().map(|(problem, slots)| {
        format!("{} slot(s), such as {}, {problem}", slots.len(), slots[0])
    });
    lost.into_iter().chain(problems).collect()
}

fn finding(member: &Member, diverged: bool, message: String) -> Finding {
    Finding {
        node: member.node.clone(),
        diverged,
        message,
    }
}
