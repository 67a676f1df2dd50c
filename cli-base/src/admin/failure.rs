//! Turns an [`AdminError`] into a message, a next step and an exit code.

use std::{collections::BTreeMap, sync::Arc};

use annulus_client::AdminError;
use annulus_membership::rejection::cause;

use crate::exit::{Failure, Kind};

/// The advice to print after a malformed response.
pub const REPORT_BUG: &str = "try another server with --endpoints, and report this as a bug";

/// The advice to print after a failed TLS handshake.
pub const CHECK_TLS: &str = "if the peer's certificate has expired, renew it on that server; otherwise \
                             check --tls-ca, --tls-cert and --tls-key, and that each server has a \
                             certificate for its address in --endpoints";

/// The advice to print if the endpoints belong to different clusters.
pub const CHOOSE_CLUSTER: &str = "remove the other cluster's servers from --endpoints (or \
                                  ANNULUS_ENDPOINTS); --cluster-id makes commands skip them";

/// Whether a connection failed in the TLS handshake.
pub fn is_handshake(error: &AdminError) -> bool {
    !error.details().handshake_failed.is_empty()
}

/// The advice to print after an admin call failed in the TLS handshake.
pub fn handshake_advice(error: &AdminError) -> &'static str {
    let details = error.details();
    if details.wrong_role == details.handshake_failed {
        "this command needs a control-plane server, not a relay or a node; list the servers in \
         --endpoints (or ANNULUS_ENDPOINTS)"
    } else {
        CHECK_TLS
    }
}

/// A rejection's key-value details: the `node` and `slots` that it concerns, and a `cause` code that
/// refines its reason.
pub fn metadata(error: &AdminError) -> BTreeMap<String, String> {
    error.details().metadata
}

/// Lists each server's last error, without the error kind, which the caller prints.
pub fn server_errors(error: &AdminError) -> String {
    match error {
        AdminError::Unavailable { tried, .. } | AdminError::Unknown { tried }
            if !tried.is_empty() =>
        {
            let each = tried.iter().map(|(at, why)| format!("{at}: {why}"));
            each.collect::<Vec<_>>().join("; ")
        }
        error => error
            .to_string()
            .trim_start_matches("unavailable: ")
            .to_owned(),
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        let kind = match &error {
            AdminError::Refused { name, message, .. } => {
                let metadata = metadata(&error);
                let mut failure = Self::rejected(name, message, &next_step(name, &metadata));
                failure.conflicts = metadata.contains_key("conflict");
                failure.node = metadata.get("node").cloned();
                return failure;
            }
            AdminError::Invalid { message } => {
                return Self::usage(message, "correct the command; --help shows its usage");
            }
            _ if error.is_unsupported() => {
                return Self::unavailable(
                    error,
                    "include an upgraded control-plane server in --endpoints",
                );
            }
            AdminError::Unavailable { .. } => Kind::Unavailable,
            AdminError::Unknown { .. } => Kind::Unknown,
            _ => return Self::failed(error, REPORT_BUG),
        };
        // `survey::diagnose` adds the cause and the next step before the failure is printed.
        let mut failure = Self::new(kind, server_errors(&error), "");
        failure.unanswered = Some(Arc::new(error));
        failure
    }
}

/// The flag or command that resolves a rejection. Empty where the message already names a step.
fn next_step(reason: &str, metadata: &BTreeMap<String, String>) -> String {
    let value = |key: &str| metadata.get(key).map(String::as_str);
    let is = |cause| value("cause") == Some(cause);
    let (slots, node) = (value("slots"), value("node").unwrap_or("NODE"));
    if let Some(risks) = value(annulus_proto::risk::METADATA_KEY) {
        return format!("to proceed anyway, retry with --accept={risks}");
    }
    let quoted = slots.unwrap_or("SLOTS");
    let review = if quoted.starts_with("sha256:") {
        format!("list the slots with `annulus node at-risk RING {node}`; ")
    } else {
        String::new()
    };
    match reason {
        "MayLose" => return format!("{review}to accept the loss, retry with `--lost {quoted}`"),
        "Survivors" if slots.is_none() => "retry without `--begin-empty`",
        "NoSurvivor" | "Survivors" => {
            return format!("{review}to give up the data, retry with `--begin-empty {quoted}`");
        }
        "NotStopped" => {
            "make sure that no process runs on the node's old directory, then retry with \
             `--stopped \"who checked, and how\"`"
        }
        "NodeDown" => {
            return format!("`annulus node list RING` shows whether it is recovering; only if it is permanently lost, \
                 run `annulus node remove RING {node} --dead`");
        }
        "InMaintenance" => return format!("run `annulus node maintain RING {node} --end`"),
        "Replication" if is(cause::NO_MAJORITY) => {
            "create the ring with --safety-window, which stops an isolated owner, or pass \
             --accept to risk split brain"
        }
        "Replication" if is(cause::READ_MISSES_WRITE) => {
            "raise --w or --r; --accept takes the risk of losing writes"
        }
        "UnsupportedByLayout" if is(cause::JUMP_REPLICAS) => {
            "run `annulus ring create NAME --kind cache --layout jump`"
        }
        "UnsupportedByLayout" if is(cause::JUMP_MIDDLE) => {
            "run `annulus node replace RING OLD NEW`"
        }
        "RingHasMembers" => "to delete it anyway, run `annulus ring delete RING --yes --force`",
        "NodesAbsent" => "`annulus ring recover RING` lists them and shows how to use --absent",
        "NotDurable" if is(cause::REPARTITION) => {
            "a cache ring keeps its seed, and a new hash empties it: \
             `annulus ring convert RING --hash HASH --accept`. To keep a Redis cache's entries, \
             see `annulus redis import --help`"
        }
        "NotDurable" => "create the cache ring without the setting, or see --exclusive",
        "NotACache" => "create the ring with --kind cache, or omit the setting",
        "TooFewNodes" => "start more nodes, or pass --accept to bootstrap with fewer replicas",
        "TooFewZones" => "start nodes in more zones, or pass --accept to bootstrap anyway",
        "CarriesAll" | "ZoneLost" | "WeakensReplication" | "TooManyAway" | "RestoresDeadNode" | "RestoresEmptiedNode" => {
            "to proceed anyway, retry with --accept"
        }
        "ForeignKeys" => "move those keys away, or use another store; to delete them, retry with --accept",
        "KeysUnknown" => "start the node and its store; to add it unchecked, retry with --accept",
        "NotEnoughMemory" => "to drop or evict those keys, retry with --accept",
        "KeysAtRisk" => "see `annulus node ok-to-restart RING`; to give up those keys, retry with --accept",
        "ComparisonPending" => {
            "wait until `annulus cluster upgrade status` no longer lists them; to risk those values, retry with --accept"
        }
        "EmptiesCache" => {
            "to keep a Redis cache's entries, import them into a new ring, as `annulus redis import --help` \
             describes; to delete them, retry with --accept"
        }
        "RemovalLosesState" => "to remove dead nodes automatically anyway, retry with --accept",
        "EmptiesServers" => "if a node is absent, start it and repeat the command; to give up the entries, add --accept",
        "EmptiesStore" => "to keep them, the store must set CacheStore::FOLLOWS_DOUBLING; to delete them, retry with --accept",
        "EndpointTaken" => "restart the node with a different --advertise",
        "NotRegistered" => {
            "start the node first; `annulus node list RING` lists \
             the registered nodes"
        }
        "ShortensLists" | "EmptiesZone" => {
            let drained_zone = value("zone").map_or_else(String::new, |zone| {
                format!("; to give up the zone, run `annulus zone drain RING {zone} --accept`")
            });
            let lost_zone = match reason {
                "EmptiesZone" => format!(
                    "; if its whole zone is lost, run `annulus node remove RING {node} --dead --accept`"
                ),
                _ => String::new(),
            };
            return format!(
                "start a node in the same zone, then run `annulus node replace RING {node} NEW`, with \
                 --dead if {node} is lost; if it has lost only its disk and rf is above 1, run \
                 `annulus node rebuild RING {node}`{drained_zone}{lost_zone}"
            );
        }
        "StopUnconfirmed" => "retry with `--stopped \"who checked, and how\"`",
        "StillOwner" => {
            "see `annulus node promote --help`, `annulus node address --help` or `annulus ring recover --help`"
        }
        "AddressDiffers" => "correct the address; to change it, see `annulus node address --help`",
        "StaleTerm" => "read the epoch in `annulus status RING`, then ask the store for its owner, and retry with both",
        "StaleToken" | "TaskUnavailable" => "`annulus move list RING` shows the current tasks and claims",
        "StaleLayout" => "retry with the current layout epoch in --expect-layout",
        "StaleTarget" => "retry: the ring changed during the request",
        "FlipsBack" => "wait for the rollback; `annulus status RING` shows its progress",
        "TlsRequired" => {
            "pass --tls-ca, --tls-cert and --tls-key, or set ANNULUS_TLS_CA, ANNULUS_TLS_CERT and \
             ANNULUS_TLS_KEY"
        }
        "AccessDenied" | "NoIdentity" => {
            "use a certificate with the required role and ring; see `annulus cert issue --help`"
        }
        "IdentityRevoked" => {
            "use a certificate with another name, or ask an admin to restore access"
        }
        "ClustersDiffer" => CHOOSE_CLUSTER,
        "WrongCluster" => {
            "correct --endpoints (or ANNULUS_ENDPOINTS) or --cluster-id (or ANNULUS_CLUSTER_ID)"
        }
        "ChangeEnded" => "`annulus change list RING` lists the changes",
        _ => "",
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_after_a_rejection_names_the_affected_slots_or_node() {
        for (reason, entries, expected) in [
            ("MayLose", &[("slots", "3,5-7")][..], "`--lost 3,5-7`"),
            ("Survivors", &[("slots", "4")], "`--begin-empty 4`"),
            (
                "MayLose",
                &[("node", "n1"), ("slots", "sha256:ab")],
                "at-risk RING n1`",
            ),
            ("Survivors", &[], "without `--begin-empty`"),
            ("NodeDown", &[("node", "n3")], "remove RING n3 --dead`"),
            ("ShortensLists", &[("node", "n3")], "rebuild RING n3`"),
            (
                "EmptiesZone",
                &[("zone", "z1")],
                "zone drain RING z1 --accept`",
            ),
            (
                "Replication",
                &[("cause", cause::NO_MAJORITY)],
                "--safety-window",
            ),
        ] {
            let owned = entries
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            let next = next_step(reason, &owned.collect());
            assert!(next.contains(expected), "{next}");
        }
    }
}
