//! Compatibility with released servers. This is the only place where the CLI parses a server's wording.
//!
//! Servers without typed conditions and error metadata express these facts only as sentences. Their
//! wording is frozen, so this file must not follow changes to current messages.

use std::collections::BTreeMap;

use annulus_membership::{condition::Code, names::ChangeKind, rejection::cause};
use annulus_proto::v1;

/// Derives the conditions that `annulus check` needs from an old server's status messages.
pub fn conditions(ring: &v1::RingStatus) -> Vec<v1::Condition> {
    let waits = ring.transition.iter().flat_map(|it| &it.waiting_for);
    waits
        .chain(&ring.warnings)
        .filter_map(|note| condition(note))
        .collect()
}

fn condition(sentence: &str) -> Option<v1::Condition> {
    let (first, rest) = sentence.split_once(' ')?;
    let word_after = |lead| rest.split_once(lead)?.1.split(' ').next();
    let (code, node) = if rest.starts_with("lost the data of ") {
        (Code::ReplicaLost, first)
    } else if rest.starts_with("slot(s) reject writes") {
        (Code::OwnerDown, word_after("their owner ")?)
    } else if rest.starts_with("cannot reach ") {
        (Code::PeerUnreachable, first)
    } else if rest.ends_with("advertised address and the firewall") {
        (Code::NodeUnreachable, word_after("peer to reach ")?)
    } else if first == "soak:" {
        (Code::Soak, "")
    } else if first == "warm-up:" {
        (Code::WarmUp, "")
    } else {
        return None;
    };
    Some(v1::Condition {
        code: code.as_str().to_owned(),
        node: node.to_owned(),
        message: sentence.to_owned(),
        ..v1::Condition::default()
    })
}

/// Fills in the metadata that an old server omits, by parsing its rejection message.
pub fn complete_metadata(reason: &str, message: &str, metadata: &mut BTreeMap<String, String>) {
    let slots = message
        .rsplit_once("(slots ")
        .and_then(|(_, rest)| Some(rest.split_once(')')?.0));
    let node = message
        .strip_prefix("node ")
        .or_else(|| {
            ["slot(s) of ", "slots of ", "is not on "]
                .iter()
                .find_map(|lead| Some(message.split_once(lead)?.1))
        })
        .and_then(|rest| rest.split([' ', ';']).next());
    let cause = [
        ("Replication", "more than half", cause::NO_MAJORITY),
        ("Replication", "more than rf", cause::READ_MISSES_WRITE),
        ("UnsupportedByLayout", "cache", cause::JUMP_REPLICAS),
        ("UnsupportedByLayout", "renumber", cause::JUMP_MIDDLE),
        ("NotDurable", "repartition", cause::REPARTITION),
        (
            "ServerNotReady",
            " is unavailable (",
            cause::SERVER_UNAVAILABLE,
        ),
    ]
    .into_iter()
    .find(|(name, words, _)| *name == reason && message.contains(words))
    .map(|(_, _, cause)| cause);
    for (key, value) in [("slots", slots), ("node", node), ("cause", cause)] {
        if let Some(value) = value {
            metadata
                .entry(key.to_owned())
                .or_insert_with(|| value.to_owned());
        }
    }
}

/// Whether an old leader's description of a server's problem says that a status request timed out.
pub fn probe_timed_out(trouble: &str) -> bool {
    trouble.contains("no response within") || trouble.contains("Timeout expired")
}

/// The problem of a node if it reports lost records, which an old agent or server says only in that text.
pub fn data_loss(problem: &str) -> Option<String> {
    let is_loss = problem.contains("could not be repaired and may be lost");
    is_loss.then(|| problem.to_owned())
}

/// The new node of a `replace` change, which an old server names only in the change's description.
pub fn replacement(change: &v1::ChangeStatus) -> Option<String> {
    let node = change.about.strip_prefix("by ")?;
    (ChangeKind::of(&change.kind) == ChangeKind::Replace).then(|| node.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_servers_status_messages_are_parsed_into_conditions() {
        for (sentence, expected) in [
            (
                "n1 lost the data of 3 assigned slot(s)",
                Some(("replica_lost", "n1")),
            ),
            (
                "2 slot(s) reject writes: their owner b is down",
                Some(("owner_down", "b")),
            ),
            (
                "waiting for a peer to reach n4 at h:1 (x); check its advertised address and the firewall",
                Some(("node_unreachable", "n4")),
            ),
            ("waiting for a peer to reach n4 at h:1", None),
            ("soak: 3 s left", Some(("soak", ""))),
        ] {
            let found = condition(sentence);
            let found = found
                .as_ref()
                .map(|one| (one.code.as_str(), one.node.as_str()));
            assert_eq!(found, expected, "{sentence}");
        }
    }

    #[test]
    fn missing_error_metadata_is_parsed_from_an_old_servers_message() {
        let mut metadata = BTreeMap::from([("node".to_owned(), "sent".to_owned())]);
        complete_metadata(
            "MayLose",
            "9 slot(s) of n1 have (slots 3,5-7)",
            &mut metadata,
        );
        assert_eq!((&*metadata["node"], &*metadata["slots"]), ("sent", "3,5-7"));
        let mut metadata = BTreeMap::new();
        complete_metadata("NodeDown", "node n3 is down", &mut metadata);
        assert_eq!(metadata["node"], "n3");
    }
}
