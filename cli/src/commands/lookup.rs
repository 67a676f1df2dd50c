//! `annulus lookup`: find a key's slot and replicas in the ring's latest snapshot or an exported one.

use std::{
    error::Error,
    io::{self, Write},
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
    key_list::Pages,
    output::{
        render::{self, Hex64, Output, Render, Wide},
        token::TokenView,
    },
};

/// A longer key does not widen the table's column for the other keys.
const MAX_ALIGNED_KEY_BYTES: usize = 1_024;

/// `annulus lookup`.
#[derive(Clone, Debug, Args)]
pub struct LookupArgs {
    /// Ring name
    pub ring: RingName,
    /// The key.
    #[command(flatten)]
    pub key: KeyArgs,
    /// With --stdin, read one key per line and look them all up in one snapshot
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
        if self
            .replicas
            .iter()
            .any(|replica| replica.service.is_some())
        {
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

/// Writes one row per key, after the header if `first` is set.
fn write_rows(out: &mut dyn Write, found: &[Found], first: bool) -> io::Result<()> {
    let mut header = vec!["KEY", "HASH", "SLOT", "OWNER", "REPLICAS"];
    if found.iter().any(|found| found.token.is_some()) {
        header.push("TOKEN");
    }
    let mut table = render::columns(&header);
    for found in found {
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
    let mut lines = table.lines().skip(usize::from(!first));
    lines.try_for_each(|line| writeln!(out, "{}", line.trim_end()))
}

/// Formats a page of results as a part of one table or one JSON array. Only a sole page may be empty.
fn format_page(output: Output, found: &[Found], first: bool, last: bool) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    match output {
        Output::Table if found.is_empty() => write_rows(&mut out, found, first)?,
        Output::Table => {
            let aligned = |found: &Found| found.shown_key.len() <= MAX_ALIGNED_KEY_BYTES;
            for (at, rows) in found.chunk_by(|a, b| aligned(a) && aligned(b)).enumerate() {
                write_rows(&mut out, rows, first && at == 0)?;
            }
        }
        Output::Json => {
            let array = serde_json::to_string_pretty(found).map_err(io::Error::from)?;
            let items = array.trim_start_matches('[').trim_end_matches(['\n', ']']);
            let before = if first { "[" } else { "," };
            let after = match (last, found.is_empty()) {
                (false, _) => "",
                (true, false) => "\n]\n",
                (true, true) => "]\n",
            };
            write!(out, "{before}{items}{after}")?;
        }
        Output::Csv => return Err(render::no_csv()),
    }
    Ok(out)
}

fn read_snapshot(
    path: &Path,
    ring: &RingName,
) -> Result<(Arc<Snapshot>, v1::SnapshotBytes), Box<dyn Error>> {
    let content = annulus_util::read_file_limited(path, MAX_MESSAGE_BYTES)?;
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
    // Read before connecting, so that bad input is reported at once.
    let (pages, mut keys) = if args.lines {
        let mut pages = Pages::from_stdin(args.key.hex, args.raw_keys)?;
        let keys = pages.next_page()?;
        (Some(pages), keys)
    } else {
        (None, vec![key::read(&args.key)?])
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
    let find = |key: &[u8]| -> Result<Found> {
        let route = lookup.route(key).map_err(|error| {
            let ring = &args.ring;
            Failure::refused(
                format!("ring {ring}: {error}"),
                format!("run `annulus ring bootstrap {ring} NODE..` with the registered nodes"),
            )
        })?;
        Ok(Found::new(key, &lookup, &placement, &route))
    };
    let Some(mut pages) = pages else {
        return render::print(global.output, &find(&keys[0])?);
    };
    let mut first = true;
    loop {
        let found: Vec<Found> = keys.iter().map(|key| find(key)).collect::<Result<_>>()?;
        keys = pages.next_page()?;
        let last = keys.is_empty();
        let page = format_page(global.output, &found, first, last)?;
        if !render::write_part(&page)? || last {
            return Ok(());
        }
        first = false;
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
