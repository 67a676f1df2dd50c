//! Parses and formats the command-line syntax of planned changes.

use std::fmt::Display;

use annulus_proto::v1::{self, planned_change::Change};
use annulus_ring::{NodeId, Zone};

use crate::{
    commands::plan::ConfirmArgs,
    exit::{Failure, Result},
    input::{
        slots::{self, to_text},
        values::token_count,
    },
};

const VERBS: [&str; 13] = [
    "join",
    "drain",
    "weight",
    "replace",
    "remove",
    "replace-dead",
    "zone",
    "drain-zone",
    "replication",
    "layout",
    "pin",
    "pin-owner",
    "unpin",
];

/// Parses changes such as `join n7 drain n1 n2 weight n3=200`. The word after a verb is always an
/// argument, so a node may have a verb's name. `flags` apply to every change that accepts them.
///
/// # Errors
/// A usage error that names the invalid word.
pub fn parse(words: &[String], flags: &ConfirmArgs) -> Result<Vec<v1::PlannedChange>> {
    let mut changes = Vec::new();
    let mut verb: Option<(&str, bool)> = None;
    for word in words {
        match verb {
            // A verb needs at least one argument.
            Some((kind, false)) => {
                changes.push(change(kind, word, flags)?);
                verb = Some((kind, true));
            }
            _ if VERBS.contains(&word.as_str()) => verb = Some((word.as_str(), false)),
            Some((kind, true)) => changes.push(change(kind, word, flags)?),
            None => return Err(syntax_error(format!("{word:?} is not a change"))),
        }
    }
    if let Some((kind, false)) = verb {
        return Err(syntax_error(format!("{kind:?} needs an argument")));
    }
    let dead = changes
        .iter()
        .filter(|change| is_forced_removal(change))
        .count();
    if dead != 1 && (flags.lost.is_some() || flags.stopped.is_some()) {
        return Err(Failure::usage(
            format!(
                "--lost and --stopped apply to exactly one dead member, but the plan has {dead}"
            ),
            "make a separate plan for each dead member that needs these flags",
        ));
    }
    Ok(changes
        .into_iter()
        .map(|change| v1::PlannedChange {
            change: Some(change),
        })
        .collect())
}

fn is_forced_removal(change: &Change) -> bool {
    match change {
        Change::Remove(_) => true,
        Change::Replace(replace) => replace.burial.is_some(),
        _ => false,
    }
}

fn change(kind: &str, word: &str, flags: &ConfirmArgs) -> Result<Change> {
    let invalid = |error: &dyn Display| syntax_error(format!("{kind} {word}: {error}"));
    let node = |text: &str| match text.parse::<NodeId>() {
        Ok(node) => Ok(node.to_string()),
        Err(error) => Err(invalid(&error)),
    };
    let zone = |text: &str| match text.parse::<Zone>() {
        Ok(zone) => Ok(zone.to_string()),
        Err(error) => Err(invalid(&error)),
    };
    let pair = |example: &str| {
        word.split_once('=')
            .ok_or_else(|| invalid(&format!("expected {example}")))
    };
    let spans = |text: &str| slots::parse(text).map_err(|error| invalid(&error));
    let removal = || v1::Burial {
        // `confirm_loss` adds these later, because only a server can expand a digest into slots.
        lost: Vec::new(),
        stopped: flags.stopped.clone(),
        // Slots without a live replica are recreated empty before anything moves, so a plan cannot
        // predict the result.
        empty: Vec::new(),
    };
    let accept = flags.accept;
    Ok(match kind {
        "join" => Change::Join(v1::PlannedJoin {
            node: node(word)?,
            ..v1::PlannedJoin::default()
        }),
        "drain" => Change::Drain(v1::PlannedDrain { node: node(word)? }),
        "weight" => {
            let (name, weight) = pair("NODE=WEIGHT, such as n3=200")?;
            let weight = weight
                .parse()
                .map_err(|_| invalid(&format!("{weight:?} is not a weight")))?;
            Change::Weight(v1::PlannedWeight {
                node: node(name)?,
                weight: Some(weight),
            })
        }
        "replace" | "replace-dead" => {
            let (name, by) = pair("NODE=BY, such as n3=n8")?;
            Change::Replace(v1::PlannedReplace {
                node: node(name)?,
                by: node(by)?,
                burial: (kind == "replace-dead").then(removal),
            })
        }
        "remove" => Change::Remove(v1::PlannedRemove {
            node: node(word)?,
            burial: Some(removal()),
        }),
        "zone" => {
            let (name, to) = pair("NODE=ZONE, such as n3=z2")?;
            Change::Zone(v1::PlannedZone {
                node: node(name)?,
                zone: zone(to)?,
                accept,
            })
        }
        "drain-zone" => Change::DrainZone(v1::PlannedDrainZone {
            zone: zone(word)?,
            accept,
        }),
        "replication" => {
            let numbers: Vec<u32> = word
                .split('/')
                .map_while(|number| number.parse().ok())
                .collect();
            let [rf, w, r] = numbers[..] else {
                return Err(invalid(&"expected RF/W/R, such as 5/3/3"));
            };
            Change::Replication(v1::PlannedReplication { rf, w, r, accept })
        }
        "layout" => {
            let (name, count) = word.split_once('=').unzip();
            let tokens = count.map(token_count).transpose();
            Change::Layout(v1::PlannedLayout {
                layout: name.unwrap_or(word).to_owned(),
                tokens: tokens.map_err(|error| invalid(&error))?,
            })
        }
        "pin" | "pin-owner" => {
            let (name, slots) = pair("NODE=SLOTS, such as n2=3,5-7")?;
            Change::Pin(v1::PlannedPin {
                node: node(name)?,
                slots: spans(slots)?.0,
                owner: kind == "pin-owner",
            })
        }
        _ => {
            let (name, slots) = match word.split_once('=') {
                Some((name, slots)) => (name, spans(slots)?.0),
                None => (word, Vec::new()),
            };
            Change::Unpin(v1::PlannedUnpin {
                all: false,
                node: node(name)?,
                slots,
            })
        }
    })
}

fn syntax_error(what: String) -> Failure {
    Failure::usage(
        what,
        "write changes as in `join n7 drain n1 n2 weight n3=200 replace n4=n8`; `annulus plan make \
         --help` shows the syntax",
    )
}

/// Formats a change in command-line syntax.
#[must_use]
pub fn show(change: &v1::PlannedChange) -> String {
    match &change.change {
        Some(Change::Join(join)) => format!("join {}", join.node),
        Some(Change::Drain(drain)) => format!("drain {}", drain.node),
        Some(Change::Weight(weight)) => format!("weight {}={}", weight.node, weight.weight()),
        Some(Change::Replace(replace)) => {
            let verb = match replace.burial {
                Some(_) => "replace-dead",
                None => "replace",
            };
            format!("{verb} {}={}", replace.node, replace.by)
        }
        Some(Change::Remove(remove)) => format!("remove {}", remove.node),
        Some(Change::Zone(moved)) => format!("zone {}={}", moved.node, moved.zone),
        Some(Change::DrainZone(drain)) => format!("drain-zone {}", drain.zone),
        Some(Change::Replication(to)) => format!("replication {}/{}/{}", to.rf, to.w, to.r),
        Some(Change::Layout(to)) => match to.tokens {
            Some(count) => format!("layout {}={count}", to.layout),
            None => format!("layout {}", to.layout),
        },
        Some(Change::Pin(pin)) => {
            let verb = if pin.owner { "pin-owner" } else { "pin" };
            format!("{verb} {}={}", pin.node, to_text(&pin.slots))
        }
        Some(Change::Unpin(unpin)) if unpin.slots.is_empty() => format!("unpin {}", unpin.node),
        Some(Change::Unpin(unpin)) => format!("unpin {}={}", unpin.node, to_text(&unpin.slots)),
        // The server is newer than this CLI.
        None => "unknown change (the server is newer than this CLI)".to_owned(),
    }
}

/// Names the nodes that can be stopped once the change is done.
#[must_use]
pub fn leaver(change: &v1::PlannedChange) -> Option<String> {
    match change.change.as_ref()? {
        Change::Drain(drain) => Some(drain.node.clone()),
        Change::Replace(replace) if replace.burial.is_none() => Some(replace.node.clone()),
        Change::DrainZone(drain) => Some(format!("the members of zone {}", drain.zone)),
        // Dead nodes are already stopped, and the other changes remove no node.
        Change::Replace(_)
        | Change::Remove(_)
        | Change::Join(_)
        | Change::Weight(_)
        | Change::Zone(_)
        | Change::Replication(_)
        | Change::Layout(_)
        | Change::Pin(_)
        | Change::Unpin(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Kind;

    fn read_as(line: &str, flags: &ConfirmArgs) -> Result<Vec<String>> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Ok(parse(&words, flags)?.iter().map(show).collect())
    }

    fn read(line: &str) -> Result<Vec<String>> {
        read_as(line, &ConfirmArgs::default())
    }

    #[test]
    fn planned_changes_round_trip_through_their_syntax() {
        let all = [
            "join n7",
            "join n8",
            "drain n1",
            "weight n3=200",
            "weight n4=0",
            "replace n5=n9",
            "remove n6",
            "replace-dead n6=n9",
            "zone n3=z2",
            "drain-zone z1",
            "replication 5/3/3",
            "pin n2=3,5-7",
            "pin-owner n2=4",
            "unpin n2",
            "unpin n2=5",
            "layout tokens=128",
        ];
        for verb in VERBS {
            assert!(
                all.iter()
                    .any(|example| example.split(' ').next() == Some(verb)),
                "{verb} is not tried"
            );
        }
        assert_eq!(read(&all.join(" ")).expect("parses"), all);
        let line = "join n7 n8 weight n3=200 n4=0 replace n5=n9";
        let expected = [
            "join n7",
            "join n8",
            "weight n3=200",
            "weight n4=0",
            "replace n5=n9",
        ];
        assert_eq!(read(line).expect("parses"), expected);
        // A node may be named like a verb.
        assert_eq!(
            read("join drain drain join").expect("parses"),
            ["join drain", "drain join"]
        );
    }

    #[test]
    fn malformed_planned_change_is_named_in_the_error() {
        for (line, word) in [
            ("n7", "\"n7\" is not a change"),
            ("join", "\"join\" needs an argument"),
            ("join n7 drain", "\"drain\" needs an argument"),
            ("weight n3", "expected NODE=WEIGHT"),
            ("weight n3=much", "\"much\" is not a weight"),
            ("replace n3", "expected NODE=BY"),
            ("join -x", "join -x"),
            ("zone n3", "expected NODE=ZONE"),
            ("zone n3=", "zone n3="),
            ("replication 5", "expected RF/W/R"),
            ("replication 5/3/3/3", "expected RF/W/R"),
            ("pin n2", "expected NODE=SLOTS"),
            ("pin n2=7-3", "ends before it begins"),
            ("unpin n2=", "is not a slot"),
        ] {
            let failure = read(line).expect_err(line);
            assert_eq!(failure.kind(), Kind::Usage);
            assert!(failure.to_string().contains(word), "{failure}");
        }
    }

    #[test]
    fn stopped_flag_needs_exactly_one_dead_node_in_the_plan() {
        let flags = ConfirmArgs {
            stopped: Some("ops, it burnt".to_owned()),
            ..ConfirmArgs::default()
        };
        let words = ["remove".to_owned(), "n3".to_owned()];
        let changes = parse(&words, &flags).expect("parses");
        let Some(Change::Remove(remove)) = &changes[0].change else {
            panic!("{changes:?}");
        };
        let forced_removal = remove.burial.as_ref().expect("a forced removal");
        assert_eq!(forced_removal.stopped, flags.stopped);
        for line in ["remove n3 n4", "join n7"] {
            let failure = read_as(line, &flags).expect_err(line);
            assert_eq!(failure.kind(), Kind::Usage);
            assert!(failure.to_string().contains("one dead member"), "{failure}");
        }
    }
}
