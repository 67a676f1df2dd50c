//! `annulus why-kept`: show why retained replicas have not been deleted yet.

use std::io::{self, Write};

use annulus_client::admin::Read;
use annulus_proto::v1;
use annulus_ring::{NodeId, RingName};
use clap::Args;
use serde::Serialize;

use crate::{
    exit::Result,
    input::Global,
    output::{
        hints,
        render::{self, Render, Wide},
    },
};

/// `annulus why-kept`.
#[derive(Clone, Debug, Args)]
pub struct WhyKeptArgs {
    /// Ring name
    pub ring: RingName,
    /// Show only this slot (a number) or this node [default: all]
    #[arg(value_name = "SLOT|NODE", conflicts_with = "node")]
    pub what: Option<NodeId>,
    /// Show only this node, even if its name is a number
    #[arg(long)]
    pub node: Option<NodeId>,
}

/// Runs `annulus why-kept`.
pub async fn run(global: &Global, args: &WhyKeptArgs) -> Result {
    let (node, slot) = asked(args);
    let admin = global.admin()?;
    let request = v1::WhyKeptRequest {
        ring: args.ring.to_string(),
        mode: Read::Linearizable.into(),
        node: node.map(ToString::to_string),
        slot,
    };
    let mut copies = admin.why_kept(request).await?.copies;
    let waits = copies.iter_mut().flat_map(|kept| &mut kept.waits);
    hints::fill_all(waits.map(|wait| &mut wait.words), args.ring.as_str());
    let kept = KeptList {
        ring: args.ring.to_string(),
        asked: node.cloned(),
        copies: copies.into_iter().map(KeptView::from).collect(),
    };
    render::print(global.output, &kept)
}

/// Interprets the positional argument: a number is a slot, and anything else is a node.
fn asked(args: &WhyKeptArgs) -> (Option<&NodeId>, Option<u32>) {
    match &args.what {
        None => (args.node.as_ref(), None),
        Some(what) => match what.as_str().parse() {
            Ok(slot) => (None, Some(slot)),
            Err(_) => (Some(what), None),
        },
    }
}

#[derive(Debug, Serialize)]
struct KeptList {
    ring: String,
    #[serde(skip)]
    asked: Option<NodeId>,
    copies: Vec<KeptView>,
}

#[derive(Debug, Serialize)]
struct KeptView {
    node: String,
    /// The ID of the transition, or the external ring's move, that left these replicas behind.
    session: Wide,
    #[serde(skip)]
    external: bool,
    since_epoch: Wide,
    /// How long the replicas have been retained, in ms of ring time.
    age_ms: Wide,
    /// The remaining grace period, in ms of ring time. 0 if it is over.
    grace_left_ms: Wide,
    kept: u32,
    /// Replicas that have a deletion permit but are not yet reported deleted.
    permitted: u32,
    waits: Vec<WaitView>,
}

#[derive(Debug, Serialize)]
struct WaitView {
    name: String,
    words: String,
    ranges: u32,
}

impl From<v1::KeptCopies> for KeptView {
    fn from(kept: v1::KeptCopies) -> Self {
        let wait = |wait: v1::KeptFor| WaitView {
            name: wait.name,
            words: wait.words,
            ranges: wait.ranges,
        };
        Self {
            node: kept.node,
            session: kept.session.into(),
            external: kept.external,
            since_epoch: kept.since_epoch.into(),
            age_ms: kept.age_ms.into(),
            grace_left_ms: kept.grace_left_ms.into(),
            kept: kept.kept,
            permitted: kept.permitted,
            waits: kept.waits.into_iter().map(wait).collect(),
        }
    }
}

impl Render for KeptList {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.copies.is_empty() {
            writeln!(out, "ring {}: no matching retained replicas", self.ring)?;
            if let Some(node) = &self.asked {
                // Annulus does not delete a removed node's data, so the operator must.
                writeln!(
                    out,
                    "if {node} was removed, the data on its disk is unused and stays there \
                     until you delete it"
                )?;
            }
            return Ok(());
        }
        for kept in &self.copies {
            let (node, session, since_epoch) = (&kept.node, kept.session, kept.since_epoch);
            let cause = if kept.external { "move" } else { "transition" };
            writeln!(
                out,
                "{node} retains {} replicas since {cause} {session} ended at epoch {since_epoch}",
                kept.kept + kept.permitted,
            )?;
            for wait in &kept.waits {
                writeln!(out, "  {:>6}  {}", wait.ranges, wait.words)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::{Cli, Command};

    fn read(line: &str) -> (Option<String>, Option<u32>) {
        let words = ["annulus", "why-kept", "users"].into_iter();
        let cli = Cli::try_parse_from(words.chain(line.split_whitespace())).expect("parses");
        let Command::WhyKept(args) = cli.command else {
            panic!("why-kept")
        };
        let (node, slot) = asked(&args);
        (node.map(ToString::to_string), slot)
    }

    #[test]
    fn numeric_argument_is_a_slot_and_anything_else_is_a_node() {
        assert_eq!(read(""), (None, None));
        assert_eq!(read("17"), (None, Some(17)));
        assert_eq!(read("n17"), (Some("n17".to_owned()), None));
        assert_eq!(read("--node 17"), (Some("17".to_owned()), None));
    }

    #[test]
    fn output_counts_the_retained_replicas_for_each_reason() {
        let kept = KeptView::from(v1::KeptCopies {
            node: "n2".to_owned(),
            session: 4,
            since_epoch: 9,
            age_ms: 5_000,
            kept: 12,
            permitted: 1,
            waits: vec![v1::KeptFor {
                name: "Grace".to_owned(),
                words: "their grace has 3 s left".to_owned(),
                ranges: 12,
            }],
            ..v1::KeptCopies::default()
        });
        let mut out = Vec::new();
        let list = KeptList {
            ring: "users".to_owned(),
            asked: None,
            copies: vec![kept],
        };
        list.table(&mut out).expect("memory");
        let output = String::from_utf8(out).expect("text");
        assert_eq!(
            output,
            "n2 retains 13 replicas since transition 4 ended at epoch 9\n      \
             12  their grace has 3 s left\n"
        );
    }
}
