//! Reads a map from CSV: slots, and then their nodes. A header may name the columns in any order.

use annulus_proto::v1::{SlotSpan, slot_map};
use annulus_ring::NodeId;

use crate::input::table::{self, Row, quoted};

const SLOTS: &[&str] = &["slot", "range", "slotrange", "bucket", "partition"];
const FIRST: &[&str] = &[
    "first",
    "start",
    "from",
    "firstslot",
    "startslot",
    "fromslot",
    "slotstart",
];
const LAST: &[&str] = &[
    "last", "end", "to", "lastslot", "endslot", "toslot", "slotend",
];
const OWNER: &[&str] = &["owner", "primary", "leader"];
const NODES: &[&str] = &["node", "member"];
const REPLICAS: &[&str] = &["replica", "follower", "standby"];
const TOKEN: &str = "which is too large for a slot; a list of hash tokens cannot be imported";

/// Where a row has its values.
struct Columns {
    slots: usize,
    /// If present, `slots` has the first slot of a range.
    last: Option<usize>,
    /// The owner's column is first.
    nodes: Vec<usize>,
}

impl Columns {
    fn named(header: &Row) -> Option<Self> {
        let names = header.names();
        let find = |known: &[&str]| {
            let mut found =
                Vec::from_iter((0..names.len()).filter(|at| known.contains(&stem(&names[*at]))));
            found.sort_by_key(|at| &names[*at]);
            found
        };
        let (slots, last) = match (&find(SLOTS)[..], &find(FIRST)[..], &find(LAST)[..]) {
            (&[slots], ..) => (slots, None),
            ([], &[first], &[last]) => (first, Some(last)),
            _ => return None,
        };
        let nodes = [OWNER, NODES, REPLICAS].map(find).concat();
        (!nodes.is_empty()).then_some(Self { slots, last, nodes })
    }

    fn by_position(row: &Row) -> Self {
        let slots = row.cells.iter().take_while(|cell| cell.is_empty()).count();
        // A node's name can be a number too, but hardly beside one that is not.
        let is_range = number(row.cell(slots + 1)).is_some()
            && row.cell(slots + 2).contains(char::is_alphabetic);
        let last = is_range.then_some(slots + 1);
        let nodes = (last.unwrap_or(slots) + 1..row.cells.len()).collect();
        Self { slots, last, nodes }
    }

    fn read(&self, row: &Row) -> Result<slot_map::Row, String> {
        let mut text = row.cell(self.slots).to_owned();
        if let Some(last) = self
            .last
            .map(|at| row.cell(at))
            .filter(|last| !last.is_empty())
        {
            text = format!("{text}-{last}");
        }
        let slots = spans(&text).ok_or_else(|| not_slots(&text))?;
        let mut nodes: Vec<String> = Vec::new();
        for &column in &self.nodes {
            let listed = Vec::from_iter(items(row.cell(column)));
            // A list of all replicas may follow the owner's own column.
            let owner = nodes.first().filter(|_| listed.len() > 1).cloned();
            for node in listed
                .into_iter()
                .filter(|node| Some(*node) != owner.as_deref())
            {
                node.parse::<NodeId>()
                    .map_err(|_| format!("{} is not a node's name", quoted(node)))?;
                nodes.push(node.to_owned());
            }
        }
        if nodes.is_empty() {
            return Err(format!("slots {} have no node", quoted(&text)));
        }
        if row.cell(self.nodes[0]).is_empty() {
            return Err(format!("slots {} have no owner", quoted(&text)));
        }
        Ok(slot_map::Row {
            slots,
            nodes,
            line: row.line,
        })
    }
}

pub(super) fn rows(text: &str) -> Result<Vec<slot_map::Row>, String> {
    let all = table::rows(text)?;
    let header = (all.iter().enumerate()).find_map(|(at, row)| Some((at, Columns::named(row)?)));
    // A number behind a sign or a quote may be a wrong slot, and must not be skipped.
    let is_title = |row: &&Row| {
        let unsigned = first_cell(row).trim_start_matches(['-', '\'', '=', '"']);
        !unsigned.starts_with(|first: char| first.is_ascii_digit())
    };
    let start =
        (header.as_ref()).map_or_else(|| all.iter().take_while(is_title).count(), |(at, _)| *at);
    if header.is_none() {
        refuse_cluster_nodes(text)?;
        refuse_tokens(&all)?;
    }
    let mut named = None;
    let mut rows = Vec::new();
    for row in &all[start..] {
        if let Some(columns) = Columns::named(row) {
            named = Some(columns);
            continue;
        }
        match named
            .as_ref()
            .unwrap_or(&Columns::by_position(row))
            .read(row)
        {
            Ok(read) => rows.push(read),
            Err(_) if is_footer(row) => {}
            Err(error) => return Err(format!("line {}: {error}", row.line)),
        }
    }
    Ok(rows)
}

/// Refuses the output of Redis's `CLUSTER NODES`, whose lines start with an ID and `HOST:PORT@PORT`.
fn refuse_cluster_nodes(text: &str) -> Result<(), String> {
    let is_node = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [id, address, ..] => {
            id.len() == 40
                && id.bytes().all(|byte| byte.is_ascii_hexdigit())
                && address.contains('@')
        }
        _ => false,
    };
    match text.lines().position(is_node) {
        Some(at) => Err(format!(
            "line {}: this has the form of Redis Cluster's node list, which does not name this ring's nodes; \
             write each primary's slots and then its node's name, as in 0-5460,db1",
            at + 1
        )),
        None => Ok(()),
    }
}

/// Refuses a table that has a column of tokens, and none of slots.
fn refuse_tokens(rows: &[Row]) -> Result<(), String> {
    let names_tokens = |row: &&Row| row.names().iter().any(|name| stem(name) == "token");
    match rows.iter().find(names_tokens) {
        Some(header) => Err(format!(
            "line {}: the header names tokens and no slots; a list of hash tokens cannot be imported",
            header.line
        )),
        None => Ok(()),
    }
}

/// Why `cell` has no slots. It names a cause only if the cell's form shows one.
fn not_slots(cell: &str) -> String {
    let found = format!("expected slots such as 7 or 0-63, found {}", quoted(cell));
    if is_token(cell) {
        format!("{found}, {TOKEN}")
    } else if is_reformatted(cell) {
        format!("{found}; if a spreadsheet has changed the cell, format its column as text")
    } else {
        found
    }
}

/// Whether `cell` has a whole number beyond 32 bits, as the tokens of Cassandra do.
fn is_token(cell: &str) -> bool {
    let mut numbers =
        cell.split(|character: char| !character.is_alphanumeric() && character != '.');
    numbers.any(|text| {
        text.parse::<u128>()
            .is_ok_and(|number| number > u128::from(u32::MAX))
    })
}

/// Whether `cell` is a number such as `5.12E+02`, or a date such as `5-Jan` or `1/5/2026`.
fn is_reformatted(cell: &str) -> bool {
    const MONTHS: [&str; 12] = [
        "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
    ];
    let cell = cell.to_lowercase();
    let is_scientific = cell.contains("e+") && cell.replace(',', ".").parse::<f64>().is_ok();
    let is_date = match cell.split(['-', '/', '.']).collect::<Vec<_>>()[..] {
        [first, second] => MONTHS.contains(&first) || MONTHS.contains(&second),
        [first, second, third] => [first, second, third]
            .iter()
            .all(|part| number(part).is_some()),
        _ => false,
    };
    is_scientific || is_date
}

/// A column's name without an ending as in `nodes`, `node_id` or `node2`.
fn stem(name: &str) -> &str {
    let name = name.trim_end_matches(|character: char| character.is_ascii_digit());
    let stems = ["s", "id", "name", "number"].map(|ending| name.strip_suffix(ending));
    stems.into_iter().flatten().next().unwrap_or(name)
}

fn first_cell(row: &Row) -> &str {
    row.cells
        .iter()
        .find(|cell| !cell.is_empty())
        .map_or("", String::as_str)
}

/// A spreadsheet's sum, or a database shell's `(16 rows)`.
fn is_footer(row: &Row) -> bool {
    let first = first_cell(row).to_lowercase();
    first.starts_with("total") || first.ends_with(" rows)") || first.ends_with(" row)")
}

/// The items of a list in one cell, which may be a database's array.
fn items(cell: &str) -> impl Iterator<Item = &str> {
    let separates = |character: char| character.is_whitespace() || ",;|{}[]\"'".contains(character);
    cell.split(separates).filter(|item| !item.is_empty())
}

fn spans(cell: &str) -> Option<Vec<SlotSpan>> {
    let tight = Vec::from_iter(cell.split('-').map(str::trim)).join("-");
    let span = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        Some(SlotSpan {
            first: number(first)?,
            last: number(last)?,
        })
    };
    let spans: Vec<SlotSpan> = items(&tight).map(span).collect::<Option<_>>()?;
    (!spans.is_empty()).then_some(spans)
}

/// Accepts `7.0` and `7.00`, but not `7.000`, which may be seven thousand.
fn number(text: &str) -> Option<u32> {
    let whole = text.strip_suffix(".0").or_else(|| text.strip_suffix(".00"));
    whole.unwrap_or(text).parse().ok()
}
