//! Drafts a tables file from a database's schema.

use std::fmt::Write as _;

use super::{
    classify::{Class, Column, Table, Verdict, classify},
    login::{Login, string},
};
use crate::{Error, install::texts};

const SCHEMA: &str = include_str!("../../sql/schema.sql");

/// Returns a tables file that lists every table with a reason. `tenant` is `TABLE.COLUMN` or `SCHEMA.TABLE.COLUMN`, unquoted.
///
/// # Errors
/// [`Error::Refused`] if there is no such column or it cannot hold tenants, and any error from the server.
pub async fn draft(login: &Login, address: &str, tenant: &str) -> Result<String, Error> {
    let db = login.file()?.connect(address).await?;
    let rows = texts(&db, SCHEMA).await?;
    let tables: Vec<Table> = (rows.iter().map(|row| serde_json::from_str(row)))
        .collect::<Result<_, _>>()
        .map_err(|error| {
            Error::Refused(format!(
                "{address}: cannot read the schema, which may be changing: {error}"
            ))
        })?;
    let (root, column) = find(&tables, tenant).map_err(|reason| {
        Error::Refused(format!("database {} on {address} {reason}", login.database))
    })?;
    let verdicts = classify(&tables, root, column);
    Ok(render(
        login,
        &mut Vec::from_iter(tables.iter().zip(&verdicts)),
    ))
}

fn find<'a>(tables: &'a [Table], wanted: &str) -> Result<(&'a Table, &'a Column), String> {
    let mut found = None;
    for table in tables {
        for name in [
            table.to_string(),
            format!("{}.{}", table.schema, table.name),
        ] {
            let Some(rest) = wanted.strip_prefix(&format!("{name}.")) else {
                continue;
            };
            match table.column(rest) {
                Some(column) if column.kind.is_some() => return Ok((table, column)),
                Some(_) => {
                    return Err(format!(
                        "cannot have tenants in {wanted:?}, whose type is not an integer, uuid, text or varchar"
                    ));
                }
                None => found = Some(table),
            }
        }
    }
    Err(match found {
        Some(table) => {
            let columns = Vec::from_iter(table.columns.iter().map(|column| &*column.name));
            format!(
                "has no column {wanted:?}: the columns of {table} are {}",
                columns.join(", ")
            )
        }
        None => format!(
            "has no table for {wanted:?}, expected TABLE.COLUMN or SCHEMA.TABLE.COLUMN. Names are case-sensitive"
        ),
    })
}

fn render(login: &Login, tables: &mut [(&Table, &Verdict)]) -> String {
    let section = |verdict: &Verdict| match verdict.class {
        Class::Sharded(_) => (0, "table", "Sharded"),
        Class::Shared => (1, "reference", "Shared"),
        Class::Local => (2, "local", "Local"),
    };
    tables.sort_by_key(|(_, verdict)| (verdict.is_certain, section(verdict).0));
    let count = |rank| {
        tables
            .iter()
            .filter(|entry| section(entry.1).0 == rank)
            .count()
    };
    let doubtful = tables.iter().filter(|(_, verdict)| !verdict.is_certain);
    let doubtful: Vec<String> = doubtful
        .map(|(table, _)| string(&table.to_string()))
        .collect();
    let undecided = match doubtful.is_empty() {
        true => String::new(),
        false => format!(
            "# No tenant moves until you have checked these tables' entries and deleted this key.\nundecided = [{}]\n",
            doubtful.join(", ")
        ),
    };
    let mut text = format!(
        "# Drafted by annulus postgres init: {} sharded, {} shared and {} local table(s).\n\
         # Entries that need your decision: {}, listed first. docs/postgres/reference.md explains the keys.\n\
         database = {}\nuser = \"annulus_mover\"\n{undecided}{}",
        count(0),
        count(1),
        count(2),
        doubtful.len(),
        string(&login.database),
        login.tls_section()
    );
    for (table, verdict) in tables {
        let (_, header, word) = section(verdict);
        let mark = if verdict.is_certain { "" } else { "DECIDE. " };
        let reason = verdict.reason.replace(char::is_control, " ");
        let _ = writeln!(text, "\n# {mark}{word}: {reason}.\n[[{header}]]");
        if table.schema != "public" {
            let _ = writeln!(text, "schema = {}", string(&table.schema));
        }
        let _ = writeln!(text, "name = {}", string(&table.name));
        if let Class::Sharded(tenant) = &verdict.class {
            let _ = writeln!(text, "tenant = {}", string(tenant));
        }
    }
    text
}
