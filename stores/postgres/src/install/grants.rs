//! The privileges of the mover's role.

use super::shared::is_written_alone;
use crate::{
    Config, TablesFile,
    quote::{dollar_quoted, literal},
};

/// Returns SQL that an administrator runs in the database of each member. Repeating it is harmless.
pub fn grants(config: &Config) -> String {
    script(&config.clone().into())
}

impl TablesFile {
    /// Returns [`grants`] for the whole file.
    pub fn grants(&self) -> String {
        script(self)
    }
}

fn script(config: &TablesFile) -> String {
    let has_consumers = !config.allow_consumers.is_empty();
    let moving: Vec<_> = config
        .tables
        .iter()
        .map(|table| literal(&table.sql()))
        .collect();
    let staying: Vec<_> = config
        .staying()
        .map(|table| literal(&table.sql()))
        .collect();
    let shared: Vec<_> = config
        .references
        .iter()
        .filter(|table| {
            config.shared.is_some() || !is_written_alone(config, &table.schema, &table.name)
        })
        .map(|table| literal(&table.sql()))
        .collect();
    let declarations = [
        format!("mover name := {};", literal(&config.user)),
        format!("database name := {};", literal(&config.database)),
        format!("moving text[] := ARRAY[{}]::text[];", moving.join(", ")),
        format!("staying text[] := ARRAY[{}]::text[];", staying.join(", ")),
        format!("shared text[] := ARRAY[{}]::text[];", shared.join(", ")),
        format!("has_consumers boolean := {has_consumers};"),
    ];
    let body = include_str!("../../sql/grants.sql")
        .replace("{declarations}", &declarations.join("\n    "));
    format!(
        "-- Run this as an administrator on each member.\nDO {};\n",
        dollar_quoted(&format!("\n{body}"))
    )
}
