//! The fields that JSON must state, because their default reverses or widens the call.
//!
//! A script's unset variable easily becomes a missing field or `null`. gRPC cannot tell a missing scalar from its
//! default, and its clients are typed, so these rules apply only to JSON.

use std::collections::HashMap;

use prost_reflect::MessageDescriptor;

/// The fields of one JSON object by name.
pub(super) type Stated = HashMap<String, Statement>;

/// What an object says about a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Statement {
    Null,
    /// A value that protobuf cannot tell from a missing field.
    Default,
    Set,
}

#[derive(Clone, Copy)]
enum Rule {
    /// The field is present, and not `null`.
    Explicit,
    /// As `Explicit`, unless this flag is true. Standard JSON printers leave out an empty list.
    ExplicitUnless(&'static str),
    /// The field may be left out, but is not `null`.
    NotNull,
    /// The field is set and not empty, or else this flag is true. Only for a request's own fields.
    OrFlag(&'static str),
    /// As `Explicit`, if this flag is true. Only for a request's own fields.
    ExplicitIf(&'static str),
}

/// Each message, its field, the rule, and what the field's default would do.
const RULES: [(&str, &str, Rule, &str); 17] = [
    (
        "CreateRingRequest",
        "hash_tags",
        Rule::ExplicitIf("recover"),
        "miss the stored keys that have a hash tag",
    ),
    (
        "BrakeRequest",
        "reason",
        Rule::OrFlag("release"),
        "end the pause or hold",
    ),
    (
        "AutoRemoveRequest",
        "after_ms",
        Rule::OrFlag("never"),
        "turn automatic removal off",
    ),
    (
        "SetWarmUpRequest",
        "warm_up",
        Rule::OrFlag("off"),
        "turn the warm-up off",
    ),
    ("WarmUp", "limit_ms", Rule::Explicit, "turn the warm-up off"),
    // Generated clients leave out a 0, which is an ordinary slot.
    ("SlotSpan", "first", Rule::NotNull, "start at slot 0"),
    ("SlotSpan", "last", Rule::NotNull, "end at slot 0"),
    (
        "DiscardRetainedRequest",
        "node",
        Rule::OrFlag("all"),
        "delete the retained replicas of every node",
    ),
    (
        "SetWeightRequest",
        "weight",
        Rule::Explicit,
        "empty the node",
    ),
    ("PlannedWeight", "weight", Rule::Explicit, "empty the node"),
    (
        "SetAvailabilityRequest",
        "down",
        Rule::Explicit,
        "mark the node up",
    ),
    (
        "SetSelfServiceRequest",
        "allowed",
        Rule::Explicit,
        "withdraw the permission",
    ),
    (
        "UnpinRequest",
        "slots",
        Rule::ExplicitUnless("all"),
        "unpin all of the node's slots, as \"all\": true does",
    ),
    (
        "PlannedUnpin",
        "slots",
        Rule::ExplicitUnless("all"),
        "unpin all of the node's slots, as \"all\": true does",
    ),
    (
        "MaintainRequest",
        "for_ms",
        Rule::NotNull,
        "end the maintenance",
    ),
    (
        "MaintainRequest",
        "for_ms",
        Rule::ExplicitIf("accept"),
        "end the maintenance",
    ),
    (
        "AdoptRingRequest",
        "dry_run",
        Rule::NotNull,
        "adopt the ring",
    ),
];

fn rules_of(
    message: &MessageDescriptor,
) -> impl Iterator<Item = (&'static str, Rule, &'static str)> {
    let own = RULES.iter().filter(|(name, ..)| *name == message.name());
    own.map(|&(_, field, rule, effect)| (field, rule, effect))
}

/// Checks the keys of one JSON object.
pub(super) fn check_keys(message: &MessageDescriptor, stated: &Stated) -> Result<(), String> {
    for (field, rule, effect) in rules_of(message) {
        let is_missing: bool = match (rule, stated.get(field)) {
            (Rule::OrFlag(_) | Rule::ExplicitIf(_), _)
            | (_, Some(Statement::Default | Statement::Set))
            | (Rule::NotNull, None) => false,
            (Rule::ExplicitUnless(flag), _) => stated.get(flag) != Some(&Statement::Set),
            (Rule::Explicit | Rule::NotNull, _) => true,
        };
        if is_missing {
            return Err(missing(field, effect));
        }
    }
    Ok(())
}

/// Checks the rules that depend on a flag's value.
pub(super) fn check_flags(request: &MessageDescriptor, stated: &Stated) -> Result<(), String> {
    let statement = |field: &str| stated.get(field).copied().unwrap_or(Statement::Null);
    let is_set = |field: &str| statement(field) == Statement::Set;
    for (field, rule, effect) in rules_of(request) {
        match rule {
            Rule::OrFlag(flag) if !is_set(field) && !is_set(flag) => {
                let missing: String = missing(field, effect);
                return Err(format!("{missing}, or send \"{flag}\": true to do that"));
            }
            Rule::ExplicitIf(flag) if is_set(flag) && statement(field) == Statement::Null => {
                return Err(missing(field, effect));
            }
            _ => {}
        }
    }
    Ok(())
}

fn missing(field: &str, effect: &str) -> String {
    format!("{field}: found no value, and the default would {effect}; set this field in the object")
}
