//! `annulus ring bootstrap --map`.

use std::path::Path;

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_proto::v1;
use annulus_ring::{RingName, Slot, Snapshot};

use super::print_done;
use crate::{
    exit::{Failure, Result},
    input::{Global, map::Map, slots, table},
};

pub(super) async fn bootstrap(
    global: &Global,
    admin: &AdminClient,
    ring: &RingName,
    mut request: v1::FoundRingRequest,
    path: &Path,
    used_slots: Option<u32>,
) -> Result {
    let hint = "write lines such as 0-63,db1 under the header slots,nodes, or use the output of `annulus ring dump RING`";
    let map = table::read(path, hint, Map::parse)?;
    let path = path.display();
    let status = admin.ring(ring, Read::Linearizable).await?;
    if status.external.is_none() {
        return Err(Failure::rejected(
            "NotExternal",
            &format!("ring {ring} is not external, so it cannot import a map"),
            "omit --map, or create the ring with --external",
        ));
    }
    let warning = map.check(&status).map_err(|error| {
        let next = "create the ring with the dump's --slot-bits, --hash, --seed and --hash-tags";
        Failure::rejected("BadMap", &format!("{path}: {error}"), next)
    })?;
    if status.founded {
        let (snapshot, _) = admin.snapshot_bytes(ring, None, Read::Linearizable).await?;
        if let Some(row) = map.rows.iter().find(|row| !is_current(row, &snapshot)) {
            let message = format!(
                "ring {ring} is already bootstrapped, and differs from line {} of {path}",
                row.line
            );
            let mut failure = Failure::rejected(
                "AlreadyFounded",
                &message,
                "`annulus ring dump RING` shows its map; to import another, delete the ring and create it again",
            );
            failure.conflicts = true;
            return Err(failure);
        }
    }
    let next = next_if_refused(&map, &status, used_slots);
    request.map = Some(v1::SlotMap {
        rows: map.rows,
        used_slots: used_slots.unwrap_or(0),
    });
    let mut response = match admin.found_ring(request).await {
        Err(AdminError::Refused { name, message, .. }) if name == "BadMap" => {
            return Err(Failure::rejected(
                &name,
                &format!("{path}: {message}"),
                &next,
            ));
        }
        response => response?,
    };
    response.notes.extend(warning);
    print_done(global, ring, "founded", &response)
}

/// The next step if the servers refuse `map`. Two of the causes may lie outside the file.
fn next_if_refused(map: &Map, ring: &v1::RingStatus, used_slots: Option<u32>) -> String {
    let mut nodes = map.rows.iter().flat_map(|row| &row.nodes);
    if nodes.any(|node| ring.nodes.iter().all(|known| known.node_id != *node)) {
        return "`annulus node list RING` shows the declared nodes".to_owned();
    }
    let listed: usize = map.rows.iter().map(|row| slots::count(&row.slots)).sum();
    let mut spans = map.rows.iter().flat_map(|row| &row.slots);
    let count = 1_usize << ring.slot_bits;
    let is_prefix = listed < count && spans.all(|span| (span.last as usize) < listed);
    if is_prefix && used_slots.is_none_or(|used| used as usize != listed) {
        return format!(
            "if the application uses only the first {listed} slots, pass --used-slots {listed}"
        );
    }
    "correct that, and repeat the command".to_owned()
}

fn is_current(row: &v1::slot_map::Row, snapshot: &Snapshot) -> bool {
    let table = &snapshot.layout.slots;
    let names = |slot| {
        let members = table
            .list(slot)
            .iter()
            .filter_map(|handle| snapshot.member_by_handle(*handle));
        members.map(|member| member.node_id.as_str())
    };
    let mut slots = row
        .slots
        .iter()
        .flat_map(|span| span.first..=span.last)
        .map(Slot);
    slots.all(|slot| slot.index() < table.slot_count() && names(slot).eq(&row.nodes))
}
