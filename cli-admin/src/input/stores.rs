//! The list of stores for `annulus mover --survey`.

use std::collections::BTreeMap;

use annulus_mover::survey::Store;
use annulus_ring::{Endpoint, NodeId, Weight, Zone};

use super::table::{self, Row, quoted};

/// The names of each column, in the order of a file without a header.
const COLUMNS: [&[&str]; 4] = [
    &["node", "name", "member"],
    &["address", "endpoint"],
    &["zone"],
    &["weight"],
];

/// Parses lines of `NODE,ADDRESS[,ZONE[,WEIGHT]]`. A header may name the columns in another order.
///
/// # Errors
/// A message with the line at fault.
pub fn parse(text: &str) -> Result<Vec<Store>, String> {
    let mut columns = [0, 1, 2, 3].map(Some);
    let (mut stores, mut lines) = (Vec::new(), BTreeMap::new());
    for row in table::rows(text)? {
        let (line, names) = (row.line, row.names());
        let named =
            COLUMNS.map(|known| names.iter().position(|name| known.contains(&name.as_str())));
        if let [Some(_), Some(_), ..] = named {
            columns = named;
            continue;
        }
        let store = store(&row, columns).map_err(|error| format!("line {line}: {error}"))?;
        for unique in [&store.node, &store.address] {
            if let Some(other) = lines.insert(unique.clone(), line) {
                return Err(format!("line {line}: {unique} is also in line {other}"));
            }
        }
        stores.push(store);
    }
    if stores.is_empty() {
        return Err("the file lists no store".to_owned());
    }
    Ok(stores)
}

fn store(row: &Row, columns: [Option<usize>; 4]) -> Result<Store, Box<dyn std::error::Error>> {
    let [node, address, zone, weight] = columns.map(|column| column.map_or("", |at| row.cell(at)));
    let mut store = Store {
        node: node.parse::<NodeId>()?.to_string(),
        address: address.parse::<Endpoint>()?.to_string(),
        ..Store::default()
    };
    if !zone.is_empty() {
        store.zone = Some(zone.parse::<Zone>()?.to_string());
    }
    if !weight.is_empty() {
        let number = weight
            .parse()
            .map_err(|_| format!("the weight {} is not a whole number", quoted(weight)))?;
        Weight::new(number).ok_or_else(|| format!("the weight {number} is too large"))?;
        store.weight = Some(number);
    }
    Ok(store)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_are_listed_as_csv_or_in_columns() {
        let stores = parse("a,h:1\nb,h:2,z2,50\n").unwrap();
        let facts = |at: usize| (stores[at].zone.as_deref(), stores[at].weight);
        assert_eq!([facts(0), facts(1)], [(None, None), (Some("z2"), Some(50))]);
        for text in [
            "NODE  ADDRESS  ZONE  WEIGHT\na  h:1\n b  h:2  z2  50",
            "weight;zone;address;node\n;;h:1;a\n50;z2;h:2;b",
        ] {
            assert_eq!(parse(text).unwrap(), stores, "{text}");
        }
    }

    #[test]
    fn a_wrong_list_of_stores_is_refused_with_its_line() {
        for (text, start) in [
            ("", "the file lists no store"),
            ("a,h:1\n\nb,h:1", "line 3: h:1 is also in line 1"),
            ("a,h:1\nb", "line 2: "),
            ("a,h:1,z1,much", "line 1: the weight \"much\""),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(start), "{error}");
        }
    }
}
