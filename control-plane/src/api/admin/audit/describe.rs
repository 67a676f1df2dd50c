//! Formats a request's arguments as `name=value` text for the audit trail. The request is not validated
//! yet, so the length of all text is limited.

use annulus_proto::v1;

use crate::api::changes;

/// Longest text in a record, in bytes.
const MAX_TEXT: usize = 512;
/// Most items shown of a repeated field.
const MAX_ITEMS: usize = 16;

/// A request that the audit trail records.
pub(crate) trait Describe {
    fn details(&self) -> String;

    /// The action's name, if it is not the RPC's.
    fn action(&self) -> Option<&'static str> {
        None
    }

    /// The ring that the request names; empty for a request about the whole cluster.
    fn ring(&self) -> &str {
        ""
    }

    /// The request's ID; empty if it has none.
    fn request_id(&self) -> &[u8] {
        &[]
    }

    /// The reason to record if the call's metadata has none.
    fn reason(&self) -> &str {
        ""
    }
}

/// What a call does to a ring, as its handler has described it.
pub(super) struct Effect<'a> {
    pub(super) ring: &'a str,
    pub(super) details: String,
}

impl Describe for Effect<'_> {
    fn details(&self) -> String {
        self.details.clone()
    }

    fn ring(&self) -> &str {
        self.ring
    }
}

/// `text` as one line of at most [`MAX_TEXT`] bytes.
pub(super) fn printable(text: &str) -> String {
    let mut line = String::new();
    for character in text.chars() {
        if line.len() + character.len_utf8() > MAX_TEXT - "...".len() {
            return line + "...";
        }
        line.push(if character.is_control() {
            ' '
        } else {
            character
        });
    }
    line
}

/// A protobuf field that can be formatted for an audit record.
trait Value {
    fn text(&self) -> String;

    fn is_set(&self) -> bool {
        true
    }
}

macro_rules! scalars {
    ($($type:ty),*) => {$(
        impl Value for $type {
            fn text(&self) -> String {
                self.to_string()
            }

            fn is_set(&self) -> bool {
                *self != Self::default()
            }
        }
    )*};
}
scalars!(bool, u32, u64, String);

impl<T: Value> Value for Option<T> {
    fn text(&self) -> String {
        self.as_ref().map(T::text).unwrap_or_default()
    }

    fn is_set(&self) -> bool {
        self.is_some()
    }
}

impl<T: Value> Value for Vec<T> {
    fn text(&self) -> String {
        let mut items: Vec<_> = self.iter().take(MAX_ITEMS).map(T::text).collect();
        if self.len() > MAX_ITEMS {
            items.push(format!("({} more)", self.len() - MAX_ITEMS));
        }
        items.join(",")
    }

    fn is_set(&self) -> bool {
        !self.is_empty()
    }
}

fn join(fields: &[(&str, &dyn Value)]) -> String {
    let set = fields.iter().filter(|(_, value)| value.is_set());
    let pairs: Vec<_> = set
        .map(|(name, value)| format!("{name}={}", value.text()))
        .collect();
    pairs.join(" ")
}

/// Formats the fields that are set. `field or "text"` shows the text if the field is unset.
macro_rules! fields {
    ($message:ident: $($field:ident $(or $unset:literal)?),*) => {
        join(&[$((stringify!($field), match &$message.$field {
            $(value if !value.is_set() => &$unset,)?
            value => value,
        })),*])
    };
}

impl Value for &str {
    fn text(&self) -> String {
        (*self).to_owned()
    }
}

impl Describe for v1::SetBalanceRequest {
    fn details(&self) -> String {
        let mode = match self.mode() {
            v1::BalanceMode::Unspecified => "unknown",
            v1::BalanceMode::Off => "off",
            v1::BalanceMode::Suggest => "suggest",
            v1::BalanceMode::On => "on",
        };
        let by = match self.by() {
            v1::BalanceMeasure::Unspecified => "",
            v1::BalanceMeasure::Requests => "requests",
            v1::BalanceMeasure::Bytes => "bytes",
            v1::BalanceMeasure::Keys => "keys",
        };
        join(&[("mode", &mode), ("every_ms", &self.every_ms), ("by", &by)])
    }

    fn ring(&self) -> &str {
        &self.ring
    }

    fn request_id(&self) -> &[u8] {
        &self.request_id
    }
}

impl Value for v1::SlotSpan {
    fn text(&self) -> String {
        format!("{}-{}", self.first, self.last)
    }
}

impl Value for v1::Burial {
    fn text(&self) -> String {
        let text = format!("dead {}", fields!(self: stopped, lost, empty));
        format!("({})", text.trim_end())
    }
}

impl Value for v1::SlotMap {
    fn text(&self) -> String {
        format!("({} rows)", self.rows.len())
    }
}

impl Value for v1::MemberSurvey {
    fn text(&self) -> String {
        self.node.clone()
    }
}

impl Value for v1::WarmUp {
    fn text(&self) -> String {
        format!("({})", fields!(self: limit_ms, hit_ratio_permille))
    }
}

impl Value for v1::init_cluster_request::Server {
    fn text(&self) -> String {
        format!("{}@{}", self.id, self.endpoint)
    }
}

impl Value for v1::PlannedChange {
    fn text(&self) -> String {
        // The handler refuses a malformed change, and nothing is recorded.
        let Ok(change) = changes::change(self.clone()) else {
            return String::new();
        };
        let node = change
            .node()
            .map(|node| format!(" {node}"))
            .unwrap_or_default();
        let text = format!("{}{node} {}", change.kind(), change.about());
        format!("({})", text.trim_end())
    }
}

macro_rules! requests {
    ($($request:ident $(in $ring:ident)? { $($fields:tt)* })*) => {$(
        impl Describe for v1::$request {
            fn details(&self) -> String {
                fields!(self: $($fields)*)
            }

            $(fn ring(&self) -> &str {
                &self.$ring
            }

            fn request_id(&self) -> &[u8] {
                &self.request_id
            })?
        }
    )*};
}

requests! {
    InitClusterRequest { servers, feature_level }
    FinalizeUpgradeRequest {}
    SaveBackupRequest {}
    AddServerRequest { id, endpoint }
    RemoveServerRequest { id }
    ReplaceServerRequest { old_id, id, endpoint }
    SetServerAddressRequest { id, endpoint }
    TransferLeadershipRequest { id }

    CreateRingRequest in ring {
        kind, layout, tokens, slot_bits, rf, w, r, hash, seed, soak_ms, grace_ms, warm_up,
        serve_when_isolated, safety_window_ms, hash_tags, exclusive, external, recover, accept
    }
    FoundRingRequest in ring { accept, accept_risks, map, nodes }
    ConvertRequest in ring { hash, seed, layout, tokens, double, ignore_space, accept, accept_risks }
    AbortRepartitionRequest in ring {}
    AdoptRingRequest in ring { dry_run, absent, stopped, lost, surveys, accept }
    BeginRecoveryRequest in ring { generation }
    DeleteRingRequest in ring { force }
    SetReplicationRequest in ring { rf, w, r, accept, accept_risks }
    SetLivenessRequest in ring { suspect_ms, down_ms }
    SetRetentionRequest in ring { soak_ms, grace_ms }
    SetWarmUpRequest in ring { warm_up or "off" }
    AutoRemoveRequest in ring { after_ms or "never", accept }
    DiscardRetainedRequest in ring { node }
    PinRequest in ring { node, owner, slots, accept, accept_risks }
    UnpinRequest in ring { node, slots or "all", accept, accept_risks }
    DeclareNodeRequest in ring { node, address, zone, weight, old_address, stopped }
    SetAvailabilityRequest in ring { node, down or "false" }
    SetOwnerRequest in ring { node, expected_term, from, slots }
    SetMoveLimitRequest in ring { concurrent_moves }
    EvenOwnersRequest in ring {}
    JoinNodeRequest in ring { node, zone, weight, accept, accept_risks, keep_keys }
    DrainNodeRequest in ring { node, steps, on_exit, accept, accept_risks }
    SetSelfServiceRequest in ring { allowed or "false" }
    ReplaceNodeRequest in ring { node, by, burial, accept, accept_risks }
    RemoveNodeRequest in ring { node, burial, accept, accept_risks }
    ForgetNodeRequest in ring { node }
    SetWeightRequest in ring { node, weight or "0", steps, accept, accept_risks }
    SetZoneRequest in ring { node, zone, accept, accept_risks }
    DrainZoneRequest in ring { zone, accept, accept_risks }
    MaintainRequest in ring { node, for_ms or "end", accept }
    AbortChangeRequest in ring { change_id, accept }
    SettleRequest in ring {}
    MakePlanRequest in ring { changes }
    PlanRequest in ring { plan_id, ignore_space, accept, accept_risks }
}

impl Describe for v1::IdentityRequest {
    fn details(&self) -> String {
        fields!(self: identity)
    }

    fn request_id(&self) -> &[u8] {
        &self.request_id
    }
}

impl Describe for v1::NodeTaskRequest {
    fn details(&self) -> String {
        fields!(self: node)
    }

    fn action(&self) -> Option<&'static str> {
        match self.task() {
            v1::NodeTask::Unspecified => None,
            v1::NodeTask::AcceptOldData => Some("accept_old_data"),
            v1::NodeTask::CheckStore => Some("check_store"),
            v1::NodeTask::RequestRefill => Some("request_refill"),
            v1::NodeTask::Scrub => Some("scrub"),
            v1::NodeTask::ClearDamage => Some("clear_damage"),
            v1::NodeTask::ConfirmStopped => Some("confirm_stopped"),
        }
    }

    fn ring(&self) -> &str {
        &self.ring
    }

    fn request_id(&self) -> &[u8] {
        &self.request_id
    }
}

impl Describe for v1::BrakeRequest {
    fn request_id(&self) -> &[u8] {
        &self.request_id
    }

    fn details(&self) -> String {
        format!("enabled={}", self.reason.is_some())
    }

    fn ring(&self) -> &str {
        &self.ring
    }

    fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_details_show_a_zero_weight_and_omit_unset_fields() {
        let request = v1::SetWeightRequest {
            node: "n1".to_owned(),
            ..Default::default()
        };
        assert_eq!(request.details(), "node=n1 weight=0");
    }

    #[test]
    fn audit_text_is_truncated_to_one_printable_line() {
        assert_eq!(printable("a\nb\x1b"), "a b ");
        let long = printable(&"é".repeat(MAX_TEXT));
        assert!(long.len() <= MAX_TEXT && long.ends_with("é..."), "{long}");
        assert!(vec![1_u32; 20].text().ends_with("1,(4 more)"));
    }
}
