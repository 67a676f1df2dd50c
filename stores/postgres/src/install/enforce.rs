//! Plans the row security that makes a forgotten `annulus.enter` an error.

use super::{
    installed::{self, Relation, problem},
    step::Step,
};
use crate::{
    Connection, Error, TablesFile,
    catalog::{self, Table},
    error::At as _,
    notices,
    quote::literal,
};

/// Added where row security was off. The name records whether FORCE was set, even in a schema dump.
pub(super) const ALLOW: &str = "annulus_allow";
pub(super) const ALLOW_FORCED: &str = "annulus_allow_forced";

const SLOW_INDEXES: &str = include_str!("../../sql/catalog/slow_indexes.sql");
const SIDE_EFFECTS: [&str; 3] = [
    "COPY FROM, pg_dump and reads on a replica need a role with BYPASSRLS on these tables",
    "add or validate a foreign key, and refresh a materialized view, after annulus.enter_all(): these commands see only the entered slots",
    "from PostgreSQL 16, a subscriber that was made from a schema dump needs WITH (run_as_owner = true)",
];

pub(super) async fn plan(
    db: &Connection,
    config: &TablesFile,
    tables: &[Table],
) -> Result<Vec<Step>, Error> {
    installed::check_installed(db, config, false).await?;
    let (mut steps, mut names) = (Vec::new(), Vec::new());
    for relation in installed::relations(db, config).await? {
        let Some(place) = relation.listed else {
            continue;
        };
        let name = &relation.name;
        if relation.has_user_policies && !relation.row_security {
            let message = format!(
                "table {name} has policies that are not in effect, and enforcement would activate them"
            );
            return Err(problem(
                db,
                message,
                &format!("drop them, or run ALTER TABLE {name} ENABLE ROW LEVEL SECURITY"),
            ));
        }
        if !relation.is_enforced {
            steps.push(Step::alter(
                format!("adding policies to {name}"),
                name,
                &policies(&relation, &tables[place]),
            ));
        }
        names.push(relation.name);
    }
    let notes = db
        .query(include_str!("../../sql/unenforced.sql"), &[&names])
        .await
        .at(db.address())?;
    steps.extend(notes.iter().map(|row| Step::note(row.get(0))));
    let indexes = catalog::query(db, config, SLOW_INDEXES).await?;
    for alike in indexes.chunk_by(|a, b| a.get::<_, &str>(1) == b.get::<_, &str>(1)) {
        let before = format!(
            "queries may stop using these indexes for {}: ",
            alike[0].get::<_, &str>(1)
        );
        let notes = notices::listing(&before, alike, "");
        steps.extend(notes.iter().map(|note| Step::note(note)));
    }
    steps.extend(SIDE_EFFECTS.map(Step::note));
    Ok(steps)
}

fn policies(relation: &Relation, table: &Table) -> String {
    let (name, slot) = (&relation.name, table.slot_sql());
    // The planner evaluates the right side of `<>` for its estimate, so even a query that matches no row
    // fails. It also expects nearly all rows to pass, which preserves the application's plans.
    // Rows of other slots are hidden rather than refused, because any scan may pass over them.
    let mut sql = format!(
        "DROP POLICY IF EXISTS annulus_enter ON {name};\n\
         CREATE POLICY annulus_enter ON {name} AS RESTRICTIVE\n    \
         USING (annulus.entered_position({slot}) <> annulus.require_enter())\n    \
         WITH CHECK (annulus.require_slot({slot}));\n"
    );
    let is_ours = relation
        .policies
        .iter()
        .any(|policy| policy.starts_with(ALLOW));
    if relation.row_security && (relation.has_user_policies || !is_ours) {
        return sql;
    }
    // Row security denies everything without a permissive policy. This one stops applying when the user
    // adds a policy, which it would otherwise widen.
    if !is_ours {
        sql += &format!(
            "CREATE POLICY {} ON {name}\n    USING ((SELECT annulus.without_policies({})) IS NOT NULL);\n",
            if relation.forced { ALLOW_FORCED } else { ALLOW },
            literal(name)
        );
    }
    sql + &format!("ALTER TABLE {name} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;\n")
}
