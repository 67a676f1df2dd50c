//! `annulus lookup`: where a key lives, by the newest snapshot of the ring.

use std::io::{self, Write};

use annulus_ring::{Lookup, RingName, Route};
use clap::Args;
use serde::Serialize;

use crate::{
    admin::newest_snapshot,
    exit::{Failure, Result},
    input::{
        Global,
        key::{self, KeyArgs},
    },
    output::render::{self, Hex64, Render, Wide},
};

/// `annulus lookup`.
#[derive(Clone, Debug, Args)]
pub struct LookupArgs {
    /// Ring name
    pub ring: RingName,
    /// The key.
    #[command(flatten)]
    pub key: KeyArgs,
    /// Read one key per line and look them all up in one snapshot
    #[arg(long, requires = "stdin")]
    pub lines: bool,
}

#[derive(Debug, Serialize)]
struct Found {
    ring: String,
    generation: Wide,
    epoch: Wide,
    /// Hexadecimal, as keys are bytes.
    key_hex: String,
    hash: Hex64,
    slot: u32,
    range: Span,
    replicas: Vec<Replica>,
    #[serde(skip)]
    shown_key: String,
}

/// `(start, end]`.
#[derive(Debug, Serialize)]
struct Span {
    start: Hex64,
    end: Hex64,
}

#[derive(Debug, Serialize)]
struct Replica {
    node: String,
    zone: String,
    endpoint: String,
    state: &'static str,
    owner: bool,
}

impl Found {
    fn new(key: &[u8], lookup: &Lookup, route: &Route<'_>) -> Self {
        let snapshot = lookup.snapshot();
        let range = route.range();
        let replicas = route.members().enumerate().map(|(at, member)| Replica {
            node: member.node_id.to_string(),
            zone: member.zone.to_string(),
            endpoint: member.endpoint.to_string(),
            state: member.state.as_str(),
            owner: at == 0,
        });
        Self {
            ring: snapshot.ring.to_string(),
            generation: Wide(snapshot.generation.0),
            epoch: Wide(snapshot.epoch.0),
            key_hex: hex::encode(key),
            hash: Hex64(route.hash),
            slot: route.slot.0,
            range: Span {
                start: Hex64(range.start.0),
                end: Hex64(range.end.0),
            },
            replicas: replicas.collect(),
            shown_key: key::show(key),
        }
    }
}

impl Render for Found {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "key    {}", self.shown_key)?;
        writeln!(out, "hash   {}", self.hash)?;
        writeln!(
            out,
            "range  ({},{}]  slot {}",
            self.range.start, self.range.end, self.slot
        )?;
        writeln!(out, "epoch  {}", self.epoch)?;
        writeln!(out)?;
        let mut table = render::columns(&["NODE", "ZONE", "ENDPOINT", "STATE", "ROLE"]);
        for replica in &self.replicas {
            let role = if replica.owner { "owner" } else { "replica" };
            let Replica {
                node,
                zone,
                endpoint,
                state,
                ..
            } = replica;
            table.add_row([node.as_str(), zone, endpoint, state, role]);
        }
        render::write_table(out, &table)
    }
}

/// Many keys by one snapshot, in the order they came in.
#[derive(Debug, Serialize)]
#[serde(transparent)]
struct FoundAll(Vec<Found>);

impl Render for FoundAll {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = render::columns(&["KEY", "HASH", "SLOT", "OWNER", "REPLICAS"]);
        for found in &self.0 {
            let mut nodes = found.replicas.iter().map(|replica| replica.node.as_str());
            let owner = nodes.next().unwrap_or_default();
            let others = nodes.collect::<Vec<_>>().join(",");
            let (hash, slot) = (found.hash.to_string(), found.slot.to_string());
            table.add_row([&found.shown_key, &hash, &slot, owner, &others]);
        }
        render::write_table(out, &table)
    }
}

/// Runs `annulus lookup`.
pub async fn run(global: &Global, args: &LookupArgs) -> Result {
    let keys = if args.lines {
        key::read_stdin_lines(args.key.hex)?
    } else {
        vec![key::read(&args.key)?]
    };
    let snapshot = newest_snapshot(global, &args.ring).await?;
    let lookup = Lookup::compile(snapshot).map_err(|error| {
        Failure::failed(
            format!("ring {}: invalid snapshot: {error}", args.ring),
            "compare `annulus ring epochs RING --local` on all servers, and report this as a bug",
        )
    })?;
    let mut found = Vec::with_capacity(keys.len());
    for key in &keys {
        let route = lookup.route(key).map_err(|error| {
            Failure::refused(
                format!("ring {}: {error}", args.ring),
                format!(
                    "run `annulus ring bootstrap {} NODE..` with the registered nodes",
                    args.ring
                ),
            )
        })?;
        found.push(Found::new(key, &lookup, &route));
    }
    match found.pop() {
        Some(only) if !args.lines => render::print(global.output, &only),
        last => {
            found.extend(last);
            render::print(global.output, &FoundAll(found))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_never_a_number_in_json() {
        let found = Found {
            ring: "users".to_owned(),
            generation: Wide(1),
            epoch: Wide(u64::MAX),
            key_hex: "00".to_owned(),
            hash: Hex64(u64::MAX - 1),
            slot: 1,
            range: Span {
                start: Hex64(1),
                end: Hex64(u64::MAX),
            },
            replicas: Vec::new(),
            shown_key: String::new(),
        };
        let json = serde_json::to_value(&found).expect("serializes");
        assert_eq!(json["hash"], "fffffffffffffffe");
        assert_eq!(json["epoch"], u64::MAX.to_string());
        assert_eq!(json["range"]["end"], "ffffffffffffffff");
    }
}
