//! Creates the ring, sends the driver's requests and publishes the ring's status.

use std::time::Duration;

use annulus_client::{AdminClient, AdminConfig, AdminError};
use annulus_proto::v1;
use annulus_ring::{Endpoint, RingName};
use tokio::time::sleep;

use super::{INITIAL_MEMBERS, Mode, SLOT_BITS, Shared};
use crate::{
    admin::{Admin, AdminRequest},
    balance::send_mode,
    judge::{Outcome, Recorder},
};

const ORDER_POLL: Duration = Duration::from_millis(20);
/// The status is read once in this many polls.
const POLLS_PER_STATUS: u64 = 15;
const RETRY_DELAY: Duration = Duration::from_millis(150);
const DOWN_AFTER: Duration = Duration::from_secs(3);

pub(super) async fn run(
    config: AdminConfig,
    ring: RingName,
    mode: Mode,
    shared: Shared,
) -> turmoil::Result {
    let servers = Vec::from_iter((1_u64..).zip(config.endpoints.clone()));
    let admin = Admin {
        client: AdminClient::start(config)?,
        ring,
        seen: Recorder::of(String::new()),
    };
    bootstrap(&admin, servers, mode, &shared).await;
    for poll in 0..u64::MAX {
        if let Some(order) = shared.with(|state| state.order.clone()) {
            let id = admin.client.request_id();
            let mut outcome = Outcome::Unknown;
            while outcome == Outcome::Unknown {
                outcome = admin.ask(&order, id.clone()).await;
            }
            shared
                .record
                .say("operator", &format!("{order}: {outcome:?}"));
            shared.with(|state| {
                (state.order, state.status) = (None, None);
                state.accepted = match outcome {
                    Outcome::Ok(accepted) => Some(accepted.change),
                    _ => None,
                };
            });
        } else if let Some(wanted) = shared.with(|state| state.balance_mode) {
            if send_mode(&admin, wanted, &shared.record).await {
                shared.with(|state| state.balance_mode = None);
            }
        } else if poll.is_multiple_of(POLLS_PER_STATUS) {
            let status = admin.look().await.ok();
            shared.with(|state| state.status = status);
        }
        sleep(ORDER_POLL).await;
    }
    Ok(())
}

async fn bootstrap(admin: &Admin, servers: Vec<(u64, Endpoint)>, mode: Mode, shared: &Shared) {
    let (client, ring) = (&admin.client, admin.ring.to_string());
    let pause = |error: AdminError| {
        shared
            .record
            .say("operator", &format!("not bootstrapped yet: {error}"));
        sleep(RETRY_DELAY)
    };
    loop {
        match client.init_cluster(servers.clone()).await {
            Ok(_) | Err(AdminError::Refused { .. }) => break,
            Err(error) => pause(error).await,
        }
    }
    let create = v1::CreateRingRequest {
        request_id: client.request_id(),
        ring: ring.clone(),
        slot_bits: SLOT_BITS,
        kind: "cache".to_owned(),
        exclusive: true,
        rf: 1,
        w: 1,
        r: 1,
        soak_ms: Some(1_000),
        grace_ms: Some(400),
        // The shortest window keeps runs short, but only the default promises to outlast an election.
        safety_window_ms: Some(if mode == Mode::Calm { 10_000 } else { 5_000 }),
        warm_up: Some(v1::WarmUp {
            limit_ms: Some(20_000),
            hit_ratio_permille: 0,
        }),
        ..v1::CreateRingRequest::default()
    };
    while let Err(error) = client.create_ring(create.clone()).await {
        pause(error).await;
    }
    let found = v1::FoundRingRequest {
        request_id: client.request_id(),
        ring: ring.clone(),
        nodes: (1..=INITIAL_MEMBERS).map(|at| format!("n{at}")).collect(),
        accept: false,
        ..Default::default()
    };
    while let Err(error) = client.found_ring(found.clone()).await {
        pause(error).await;
    }
    if mode != Mode::Calm {
        admin.change(&AdminRequest::DownAfter(DOWN_AFTER)).await;
    }
    if mode == Mode::AutoRemoval {
        let request = v1::AutoRemoveRequest {
            request_id: client.request_id(),
            ring,
            after_ms: Some(1_000),
            accept: true,
            ..Default::default()
        };
        while let Err(error) = client.set_auto_remove(request.clone()).await {
            pause(error).await;
        }
    }
}
