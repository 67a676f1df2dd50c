//! `annulus ring even-owners`: request even owners on an external ring, and wait for the handovers.

use std::time::Duration;

use annulus_client::AdminClient;
use annulus_membership::condition::Code;
use annulus_proto::v1;
use annulus_ring::RingName;
use clap::Args;

use super::print_done;
use crate::{
    admin::ring_view,
    exit::{Failure, Result},
    input::{Global, values::parse_duration},
    output::{progress, render},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The conditions that explain why a handover does not advance.
const OBSTACLES: [Code; 4] = [
    Code::MoverMissing,
    Code::MoveFailing,
    Code::MoveBlocked,
    Code::RingPaused,
];

/// `annulus ring even-owners`.
#[derive(Debug, Args)]
pub struct EvenOwnersArgs {
    /// Ring name
    ring: RingName,
    /// Return once the request is accepted
    #[arg(long)]
    detach: bool,
    /// Exit with code 5 after this long; the handovers continue [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "detach")]
    max_wait: Option<Duration>,
}

pub(super) async fn run(global: &Global, admin: &AdminClient, args: EvenOwnersArgs) -> Result {
    let ring = &args.ring;
    let request = v1::EvenOwnersRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
    };
    let generation = ring_view(admin, ring).await?.generation.0;
    let mut response = admin.even_owners(request).await?;
    let accepted = "evening out its owners";
    if args.detach {
        return print_done(global, ring, accepted, &response);
    }
    progress::print_accepted(global, &format!("ring {ring} is {accepted}"), &[]);
    let waited = tokio::time::timeout(
        args.max_wait.unwrap_or(Duration::MAX),
        until_even(admin, ring, generation),
    )
    .await;
    response.epoch = waited.map_err(|_| {
        Failure::unknown(
            format!("the owners of ring {ring} were not even within --max-wait"),
            format!("see `annulus status {ring}`"),
        )
    })??;
    print_done(global, ring, "done evening out its owners", &response)
}

/// Prints each kind of obstacle once. Returns the ring's epoch at the end.
async fn until_even(admin: &AdminClient, ring: &RingName, generation: u64) -> Result<u64> {
    let mut unseen = Vec::from(OBSTACLES.map(Code::as_str));
    loop {
        let view = ring_view(admin, ring).await?;
        if view.generation.0 != generation {
            return Err(Failure::failed(
                format!("ring {ring} was recovered, which dropped the request"),
                format!("run `annulus ring even-owners {ring}` again"),
            ));
        }
        if view
            .external
            .as_ref()
            .is_none_or(|external| !external.evens_owners)
        {
            let mut conditions = view.conditions.iter();
            return match conditions.find(|found| found.code() == Some(Code::OwnersUneven)) {
                Some(uneven) => Err(Failure::failed(&uneven.message, "")),
                None => Ok(view.epoch.0),
            };
        }
        for one in &view.conditions {
            if let Some(at) = unseen.iter().position(|code| *code == one.code) {
                unseen.remove(at);
                render::print_notes(std::slice::from_ref(&one.message));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
