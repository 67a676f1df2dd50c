//! `annulus lookup`: find a key's slot and replicas in the ring's latest snapshot or an exported one.

use std::{
    error::Error,
    fs::File,
    io::{self, Read as _, Write},
    path::{Path, PathBuf},
    sync::Arc,
};

use annulus_proto::{
    MAX_MESSAGE_BYTES,
    snapshot::{Expect, verify_and_decode},
    v1,
};
use annulus_ring::{Lookup, Placement, RingName, Route, Snapshot};
use clap::Args;
use prost::Message as _;
use serde::Serialize;

use crate::{
    admin::{newest_snapshot, placement},
    exit::{Failure, Result},
    input::{
        Global,
        key::{self, KeyArgs},
    },
    output::{
        render::{self, Hex64, Render, Wide},
        token::TokenView,
    },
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
    #[arg(long, requires = "stdin", conflicts_with = "key")]
    pub lines: bool,
    /// Keep every byte of a line except its final LF
    #[arg(long, requires = "lines", conflicts_with = "key")]
    pub raw_keys: bool,
    /// Use a file from `ring export` instead of contacting a server
    #[arg(long, value_name = "FILE")]
    pub snapshot: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct Found {
    ring: String,
    generation: Wide,
    epoch: Wide,
    /// The key in hexadecimal, because it may not be text.
    key_hex: String,
    hash: Hex64,
    slot: u32,
    range: Span,
    #[serde(flatten)]
    token: Option<TokenView>,
    replicas: Vec<Replica>,
    #[serde(skip)]
    shown_key: String,
}

/// The hash range `(start, end]`.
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
    service: Option<String>,
    state: &'static str,
    owner: bool,
}

impl Found {
    fn new(key: &[u8], lookup: &Lookup, placement: &Placement, route: &Route<'_>) -> Self {
        let snapshot = lookup.snapshot();
        let range = route.range();
        let token = placement.token_of(route.slot, snapshot.layout.slots.bits());
        let replicas = route.members().enumerate().map(|(at, member)| Replica {
            node: member.node_id.to_string(),
            zone: member.zone.to_string(),
            endpoint: member.endpoint.to_string(),
            service: placement
                .services
                .get(&member.node_id)
                .map(ToString::to_string),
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
            token: token.map(|(token, node)| TokenView {
                token: Hex64(token.0),
                token_node: node.to_string(),
            }),
            replicas: replicas.collect(),
            shown_key: key::show(key),
        }
    }
}

impl Render for Found {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "key    {}", self.shown_key)?;
        writeln!(out, "hash   {}", self.hash)?;
        let Span { start, end } = self.range;
        writeln!(out, "range  ({start},{end}]  slot {}", self.slot)?;
        if let Some(token) = &self.token {
            writeln!(out, "token  {token}")?;
        }
        writeln!(out, "epoch  {}", self.epoch)?;
        writeln!(out)?;
        let mut header = vec!["NODE", "ZONE", "ENDPOINT", "STATE", "ROLE"];
        if self.replicas.iter().any(|it| it.service.is_some()) {
            header.push("SERVICE");
        }
        let mut table = render::columns(&header);
        for replica in &self.replicas {
            let role = if replica.owner { "owner" } else { "replica" };
            let (node, zone) = (replica.node.as_str(), replica.zone.as_str());
            let mut row = vec![node, zone, &replica.endpoint, replica.state, role];
            row.extend(replica.service.as_deref());
            table.add_row(row);
        }
        render::write_table(out, &table)
    }
}

/// The results for many keys from one snapshot, in input order.
#[derive(Debug, Serialize)]
#[serde(transparent)]
struct FoundAll(Vec<Found>);

impl Render for FoundAll {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut header = vec!["KEY", "HASH", "SLOT", "OWNER", "REPLICAS"];
        if self.0.iter().any(|found| found.token.is_some()) {
            header.push("TOKEN");
        }
        let mut table = render::columns(&header);
        for found in &self.0 {
            let mut nodes = found.replicas.iter().map(|replica| replica.node.as_str());
            let owner = nodes.next().unwrap_or_default();
            let others = nodes.collect::<Vec<_>>().join(",");
            let (hash, slot) = (found.hash.to_string(), found.slot.to_string());
            let mut row = vec![
                found.shown_key.clone(),
                hash,
                slot,
                owner.to_owned(),
                others,
            ];
            row.extend(found.token.as_ref().map(|view| view.token.to_string()));
            table.add_row(row);
        }
        render::write_table(out, &table)
    }
}

fn read_snapshot(
    path: &Path,
    ring: &RingName,
) -> Result<(Arc<Snapshot>, v1::SnapshotBytes), Box<dyn Error>> {
    let mut content = Vec::new();
    File::open(path)?
        .take(MAX_MESSAGE_BYTES as u64)
        .read_to_end(&mut content)?;
    let bytes = v1::SnapshotBytes::decode(content.as_slice())?;
    let expect = Expect {
        cluster_id: None,
        ring,
        held: None,
    };
    Ok((Arc::new(verify_and_decode(&bytes, expect)?), bytes))
}

/// Runs `annulus lookup`.
pub async fn run(global: &Global, args: &LookupArgs) -> Result {
    let keys = if args.lines {
        key::read_stdin_lines(args.key.hex, args.raw_keys)?
    } else {
        vec![key::read(&args.key)?]
    };
    let (snapshot, bytes) = match &args.snapshot {
        None => newest_snapshot(global, &args.ring).await?,
        Some(path) => read_snapshot(path, &args.ring).map_err(|error| {
            Failure::usage(
                format!("cannot read snapshot {}: {error}", path.display()),
                format!("write one with `annulus ring export {} FILE`", args.ring),
            )
        })?,
    };
    let (_, placement) = placement(&bytes)?;
    let lookup = Lookup::compile(snapshot).map_err(|error| {
        Failure::failed(
            format!("ring {}: invalid snapshot: {error}", args.ring),
            "compare `annulus ring epochs RING --local` on all servers, and report this as a bug",
        )
    })?;
    let mut found = Vec::with_capacity(keys.len());
    for key in &keys {
        let route = lookup.route(key).map_err(|error| {
            let ring = &args.ring;
            Failure::refused(
                format!("ring {ring}: {error}"),
                format!("run `annulus ring bootstrap {ring} NODE..` with the registered nodes"),
            )
        })?;
        found.push(Found::new(key, &lookup, &placement, &route));
    }
    match found.as_slice() {
        [only] if !args.lines => render::print(global.output, only),
        _ => render::print(global.output, &FoundAll(found)),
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
            token: Some(TokenView {
                token: Hex64(2),
                token_node: "n1".to_owned(),
            }),
            replicas: Vec::new(),
            shown_key: String::new(),
        };
        let json = serde_json::to_value(&found).expect("serializes");
        assert_eq!(json["hash"], "fffffffffffffffe");
        assert_eq!(json["token"], "0000000000000002");
        assert_eq!(json["epoch"], u64::MAX.to_string());
        assert_eq!(json["range"]["end"], "ffffffffffffffff");
    }
}
