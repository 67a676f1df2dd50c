//! Finds the nodes whose records contradict the map, as after a wipe or a restore.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use annulus_mover::{
    Audit, Finding, Member, Token,
    judge::{self, SlotRecord, SlotState, owned_slots},
};
use futures::{StreamExt as _, stream};
use tokio::time::timeout;

use super::{CONCURRENT_NODES, ShardMover, expect_one_replica};
use crate::{
    error::{StepResult, fail},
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
            Err(_) if owned_slots(map, &member.node).is_empty() => {}
            Err(error) => {
                unreachable.push(member.node.clone());
                findings.push(Finding::new(member, false, error.message));
            }
        }
    }
    let tokens = nodes
        .iter()
        .map(|(member, records)| (highest_token(records), *member));
    if let Some(finding) = mover.tokens.lock().check(map, tokens) {
        findings.push(finding);
        return findings;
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
            findings.push(Finding::new(member, true, found.join("; ")));
        } else if records.awaits_map && !owned_slots(map, &member.node).is_empty() {
            let message = "it serves none of its slots, because no server has confirmed its map since it \
                           started; check its endpoints, and do not recover the ring";
            findings.push(Finding::new(member, true, message.to_owned()));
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

/// `activations` has each slot's last activation on any node.
fn contradictions(
    audit: &Audit,
    member: &Member,
    records: &Records,
    activations: &BTreeMap<u32, Option<Token>>,
) -> Vec<String> {
    let (owned, by_slot) = (owned_slots(&audit.map, &member.node), records.by_slot());
    let unlisted = Record {
        token: records.token,
        ..Record::default()
    };
    let slots: BTreeSet<u32> = owned.iter().chain(by_slot.keys()).copied().collect();
    let slot_records = slots.into_iter().map(|slot| {
        let record = by_slot.get(&slot).copied().unwrap_or(&unlisted);
        SlotRecord {
            slot,
            token: record.token(),
            state: match record.state() {
                State::Serving if record.is_serving() => SlotState::Serving,
                State::Serving => SlotState::Revoked,
                State::Fenced | State::Staged => SlotState::Fenced,
                _ => SlotState::Closed,
            },
            is_outdated: activations
                .get(&slot)
                .is_some_and(|last| *last > record.activation()),
            is_contested: false,
        }
    });
    let lost = (records.identity.is_none() && !owned.is_empty())
        .then(|| "it has lost its records".to_owned());
    let problems = judge::contradictions(audit, &owned, slot_records);
    lost.into_iter().chain(problems).collect()
}
