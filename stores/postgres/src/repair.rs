//! An unmet requirement with the SQL that corrects it. The SQL works in every state of the guard.

use serde::Deserialize;

use crate::{
    Problem,
    quote::{dollar_quoted, literal},
};

/// The value of `annulus.entered` with which enforcement hides no row, for any number of slots.
pub(crate) const EVERY_SLOT: &str =
    "translate(ARRAY(SELECT generate_series(0, 1023))::text, '{}', ',,')";
const PAGES_PER_BACKFILL: u32 = 200;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Repair {
    #[serde(skip)]
    pub address: String,
    pub message: String,
    pub statements: Vec<Statement>,
    /// Whether it holds a lock for as long as it reads or rewrites a table.
    pub blocks_writes: bool,
    /// Whether it only adds what sharding needs, so that it may run without a review.
    pub is_additive: bool,
    /// Whether it changes the IDs of rows.
    #[serde(skip)]
    pub renumbers: bool,
    /// Whether it adds a column, which takes over its name in the application's statements.
    #[serde(skip)]
    pub adds_tenant_column: bool,
}

/// Its kind, the tables that it locks or fills, and its SQL.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Statement(pub Kind, pub String, pub String);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    /// Runs on its own, outside a transaction.
    Plain,
    /// The same, and several repairs may share it.
    Once,
    /// Takes a lock that blocks queries.
    Brief,
    /// PL/pgSQL that must see every row.
    Scan,
    /// An UPDATE of the alias `c`, which runs in batches.
    Backfill,
    /// The same for a table with the user's triggers or rules. It fails unless the role may skip them.
    QuietBackfill,
}

impl Repair {
    /// An additive repair of one quick statement.
    pub fn quick(
        Problem {
            address,
            message,
            fix,
        }: Problem,
    ) -> Self {
        Self {
            address,
            message,
            statements: vec![Statement(Kind::Brief, String::new(), fix)],
            blocks_writes: false,
            is_additive: true,
            renumbers: false,
            adds_tenant_column: false,
        }
    }

    pub fn problem(&self) -> Problem {
        Problem {
            address: self.address.clone(),
            message: self.message.clone(),
            fix: Vec::from_iter(self.statements.iter().map(Statement::sql)).join(" "),
        }
    }
}

impl Statement {
    /// One line that needs nothing else.
    pub fn sql(&self) -> String {
        let Self(kind, table, sql) = self;
        let code = match kind {
            Kind::Plain | Kind::Once | Kind::Brief => return sql.clone(),
            Kind::Scan => format!("BEGIN {} {sql} END", see_all_rows()),
            Kind::Backfill => backfill(table, sql, "NULL"),
            Kind::QuietBackfill => {
                let message = format!(
                    "filling {table} would fire its triggers or rules: run this as the mover's role, which may skip them"
                );
                backfill(
                    table,
                    sql,
                    &format!("RAISE USING MESSAGE = {}", literal(&message)),
                )
            }
        };
        format!("DO {};", dollar_quoted(&code))
    }

    /// For a script that starts with [`script_helpers`].
    pub fn script_sql(&self) -> String {
        let Self(kind, tables, sql) = self;
        match kind {
            Kind::Brief => format!(
                "CALL pg_temp.briefly({}, {});",
                literal(tables),
                dollar_quoted(sql)
            ),
            Kind::Scan => format!("CALL pg_temp.on_all_rows({});", dollar_quoted(sql)),
            Kind::Plain | Kind::Once | Kind::Backfill | Kind::QuietBackfill => self.sql(),
        }
    }
}

pub(crate) fn script_helpers() -> String {
    include_str!("../sql/script.sql").replace("{see_all_rows}", &see_all_rows())
}

fn see_all_rows() -> String {
    format!("PERFORM set_config('annulus.entered', {EVERY_SLOT}, true);")
}

/// Each batch gives way to a row lock, so that it cannot make the application a deadlock's victim. It skips the user's
/// triggers if the role may, and otherwise runs `if_denied` first. Only an attempt shows that on a hosted server.
fn backfill(table: &str, update: &str, if_denied: &str) -> String {
    let table = literal(table);
    format!(
        "DECLARE annulus_page bigint := 0; \
         annulus_pages bigint := greatest(pg_relation_size({table}), \
             (SELECT max(pg_relation_size(relid)) FROM pg_partition_tree({table}))) / current_setting('block_size')::integer; \
         BEGIN WHILE annulus_page < annulus_pages LOOP BEGIN {} SET LOCAL lock_timeout = '100ms'; \
         BEGIN SET LOCAL session_replication_role = replica; EXCEPTION WHEN insufficient_privilege THEN {if_denied}; END; \
         {update} AND c.ctid >= format('(%s,0)', annulus_page)::tid AND c.ctid < format('(%s,0)', annulus_page + {PAGES_PER_BACKFILL})::tid; \
         annulus_page := annulus_page + {PAGES_PER_BACKFILL}; \
         EXCEPTION WHEN lock_not_available THEN PERFORM pg_sleep(0.1); END; COMMIT; END LOOP; END",
        see_all_rows()
    )
}
