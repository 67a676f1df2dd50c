//! Compares a ring file with what an external ring supports and has declared.

use annulus_ring::RingKind;
use std::collections::BTreeMap;

use annulus_membership::{DEFAULT_WEIGHT, Mode, Operation};
use annulus_proto::v1::DeclareNodeRequest;

use super::file::{Member, RingFile};
use crate::{
    exit::{Failure, Result},
    output::views::NodeView,
};

/// The declarations that the listed nodes need before they can become members. `known` holds the ring's nodes.
///
/// # Errors
/// The file does not suit the ring's kind, or gives a node another address.
pub(super) fn declarations(
    file: &RingFile,
    is_external: bool,
    known: &[NodeView],
) -> Result<Vec<DeclareNodeRequest>> {
    if !is_external {
        return match file.listed().iter().find(|listed| listed.address.is_some()) {
            None => Ok(Vec::new()),
            Some(Member { node, .. }) => Err(Failure::usage(
                format!("member {node} has an address, but the ring is not external"),
                "remove the address, or set external = true for a new ring",
            )),
        };
    }
    check_settings(file)?;
    let addresses = known
        .iter()
        .map(|existing| (existing.endpoint.clone(), existing.node.clone()));
    let mut users = BTreeMap::from_iter(addresses);
    let mut requests = Vec::new();
    for member in file.listed() {
        let found = known
            .iter()
            .find(|existing| existing.node == member.node.as_str());
        let Some(request) = declaration(file, member, found)? else {
            continue;
        };
        let DeclareNodeRequest { node, address, .. } = &request;
        if let Some(other) = users
            .insert(address.clone(), node.clone())
            .filter(|other| other != node)
        {
            let message = format!("{node} and {other} would share the address {address}");
            return Err(Failure::rejected(
                "EndpointTaken",
                &message,
                "correct the file",
            ));
        }
        requests.push(request);
    }
    Ok(requests)
}

fn declaration(
    file: &RingFile,
    member: &Member,
    found: Option<&NodeView>,
) -> Result<Option<DeclareNodeRequest>> {
    let node = member.node.to_string();
    let address = member.address.as_ref().map(ToString::to_string);
    let zone = member.zone.as_ref().map(ToString::to_string);
    let weight = member.weight.or(found.map(|existing| existing.weight));
    let weight = weight.unwrap_or(DEFAULT_WEIGHT);
    let (Some(address), Some(zone)) = (
        address.or_else(|| Some(found?.endpoint.clone())),
        zone.or_else(|| Some(found?.zone.clone())),
    ) else {
        return Err(Failure::usage(
            format!("member {node} is new, so it needs an address and a zone"),
            "correct the file",
        ));
    };
    match found {
        Some(NodeView { endpoint, .. }) if *endpoint != address => Err(Failure::rejected(
            "AddressDiffers",
            &format!("apply does not change an address: {node} has {endpoint}, the file {address}"),
            "correct the file, or see `annulus node address --help`",
        )),
        Some(one) if one.member || (&one.zone, one.weight) == (&zone, weight) => Ok(None),
        _ => Ok(Some(DeclareNodeRequest {
            ring: file.ring.to_string(),
            node,
            address,
            zone,
            weight: Some(weight),
            ..Default::default()
        })),
    }
}

/// The servers would refuse these too, but only after the file's other changes have begun.
fn check_settings(file: &RingFile) -> Result {
    let has_layout = |name: &str| {
        let layout = name.parse().ok().map(Operation::Layout);
        let rf = file.rf.unwrap_or(1);
        layout.is_some_and(|layout| Mode::External.first_level(layout, rf).is_some())
    };
    let unsupported = [
        ("exclusive", file.is_exclusive()),
        ("kind", file.kind() == Some(RingKind::Cache)),
        (
            "layout",
            file.layout.as_deref().is_some_and(|name| !has_layout(name)),
        ),
        (
            "safety_window",
            file.safety_window.is_some_and(|window| window.0.is_some()),
        ),
        ("soak", file.soak.is_some_and(|time| time.0 > 0)),
        ("suspect_after", file.suspect_after.is_some()),
        ("down_after", file.down_after.is_some()),
        ("auto_remove", file.auto_remove.is_some()),
        ("self_service", file.self_service == Some(true)),
    ];
    match unsupported.into_iter().find(|(_, is_set)| *is_set) {
        None => Ok(()),
        Some((key, _)) => Err(Failure::usage(
            format!("the file sets {key}, which does not apply to an external ring"),
            "remove the key",
        )),
    }
}
