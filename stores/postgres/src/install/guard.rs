//! Generates the parts of the guard that name a table's columns.

use std::collections::BTreeMap;

use super::installed::Relation;
use crate::{
    catalog::Table,
    quote::{ident, literal},
};

/// The types whose text depends on no setting.
const PLAIN_TYPES: [&str; 6] = [
    "smallint",
    "integer",
    "bigint",
    "uuid",
    "text",
    "character varying",
];

/// The guard's functions.
pub(super) fn functions(tables: &[Table]) -> String {
    let branches = BTreeMap::from_iter(tables.iter().filter_map(log_branch));
    let branches = branches
        .iter()
        .map(|(shape, code)| format!("\n    WHEN {} THEN{code}", literal(shape)));
    include_str!("../../sql/guard.sql").replace("{branches}", &String::from_iter(branches))
}

/// The value of `shape` in `annulus.log_change` for this table, and the code that reads its tenant and key.
fn log_branch(table: &Table) -> Option<(String, String)> {
    let shape = format!("{} {}", table.tenant, table.key_shape.as_ref()?);
    let names = table.primary_key.iter().map(|column| &column.name);
    // These could end the function's body, or make two shapes look alike.
    if shape.contains('$') || names.chain([&table.tenant]).any(|name| name.contains(' ')) {
        return None;
    }
    let code = [("old", "OLD"), ("new", "NEW")].map(|(variable, row)| {
        let key = table.primary_key.iter().map(|column| {
            let is_plain =
                PLAIN_TYPES.contains(&column.type_sql.split('(').next().unwrap_or_default());
            let function = if is_plain {
                "concat"
            } else {
                "annulus.key_text"
            };
            format!(", {function}({row}.{})", ident(&column.name))
        });
        format!(
            "\n        {variable}_fields := ARRAY[concat({row}.{}){}];",
            ident(&table.tenant),
            String::from_iter(key)
        )
    });
    Some((shape, code.concat()))
}

/// An AFTER trigger sees what the user's BEFORE triggers made of the row. Its WHEN clause runs at once,
/// so an untracked write queues no event. Bulk loaders turn ordinary triggers off, so these fire always.
pub(super) fn triggers(relation: &Relation, table: &Table) -> String {
    let name = &relation.name;
    let [old_tenant, new_tenant] = ["OLD", "NEW"].map(|row| {
        format!(
            "{row}.{}::{}",
            ident(&table.tenant),
            table.tenant_type.sql()
        )
    });
    let [old, new] = [&old_tenant, &new_tenant].map(|tenant| format!("annulus.slot({tenant})"));
    let mut sql = format!(
        "CREATE OR REPLACE TRIGGER annulus_truncate BEFORE TRUNCATE ON {name}\n    \
             WHEN (NOT annulus.is_mover()) EXECUTE FUNCTION annulus.refuse_truncate();\n\
         ALTER TABLE {name} ENABLE ALWAYS TRIGGER annulus_truncate;\n"
    );
    if relation.is_partition {
        return sql;
    }
    let kept = format!("CASE WHEN {old_tenant} = {new_tenant} THEN {new} END");
    for (event, slot, condition) in [
        (
            "insert",
            &new,
            format!("admit({new}, pg_current_snapshot(), false)"),
        ),
        (
            "update",
            &kept,
            format!("admit_update({old}, {new}, pg_current_snapshot())"),
        ),
        (
            "delete",
            &old,
            format!("admit({old}, pg_current_snapshot(), false)"),
        ),
    ] {
        sql += &format!(
            "CREATE OR REPLACE TRIGGER annulus_{event} AFTER {} ON {name} FOR EACH ROW\n    \
                 WHEN (CASE WHEN annulus.is_mover() THEN false\n        \
                     ELSE coalesce((annulus.admitted())[{slot}], annulus.{condition}) END)\n    \
                 EXECUTE FUNCTION annulus.log_change({});\n\
             ALTER TABLE {name} ENABLE ALWAYS TRIGGER annulus_{event};\n",
            event.to_uppercase(),
            literal(&table.tenant)
        );
    }
    sql
}
