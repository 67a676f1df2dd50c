//! `annulus ring convert`.

use annulus_client::AdminClient;
use annulus_proto::v1::{self, MutationResponse};
use annulus_ring::{RingName, Strategy};
use clap::{ArgGroup, Args};

use super::print_done;
use crate::{
    commands::follow::{Asked, ChangeArgs, follow},
    exit::Result,
    input::{Global, values::token_count},
    output::{hints, progress},
};

/// `annulus ring convert`.
#[derive(Clone, Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true))]
pub struct ConvertArgs {
    /// Ring name
    pub ring: RingName,
    /// Split every slot in two; with the slots layout, no data moves
    #[arg(long, group = "what", conflicts_with = "expect_layout")]
    pub double: bool,
    /// New hash function (cache rings only)
    #[arg(long, group = "what", conflicts_with = "expect_layout")]
    pub hash: Option<String>,
    /// New layout: slots, tokens, rendezvous, or jump (cache rings only)
    #[arg(long, group = "what")]
    pub layout: Option<String>,
    /// Token rings: tokens of a node of weight 100 [default: unchanged, or 256]
    #[arg(long, group = "what", value_name = "N", value_parser = token_count)]
    pub tokens: Option<u32>,
    /// How to wait and what to expect.
    #[command(flatten)]
    pub change: ChangeArgs,
}

pub(super) async fn run(global: &Global, admin: &AdminClient, args: ConvertArgs) -> Result {
    let ring = args.ring;
    let request = v1::ConvertRequest {
        request_id: admin.request_id(),
        ring: ring.to_string(),
        hash: args.hash,
        layout: args.layout.clone(),
        double: args.double,
        tokens: args.tokens,
        expected_layout_epoch: args.change.expect_layout,
    };
    let accepted = admin.convert_ring(request).await?;
    if accepted.change_id != 0 {
        let what = match args.tokens {
            Some(count) => format!("layout to {}", Strategy::Tokens { count }),
            None => format!("layout to {}", args.layout.unwrap_or_default()),
        };
        return follow(
            global,
            admin,
            Asked::of_ring(ring, what),
            accepted,
            &args.change,
        )
        .await;
    }
    if args.change.detach {
        return print_done(global, &ring, "converting", &accepted);
    }
    progress::say_accepted(
        global,
        "the conversion is accepted",
        &hints::notes(&accepted, &ring),
    );
    let epoch = progress::wait_until_converted(admin, &ring, accepted.epoch).await?;
    print_done(
        global,
        &ring,
        "converted",
        &MutationResponse { epoch, ..accepted },
    )
}
