//! Updates the target's statistics, because a moved tenant's queries arrive before autovacuum does.

use super::{
    rows::Selection,
    session::{Session, USE_INDEXES, block},
};
use crate::quote::{ident, literal};

/// Even the worst plan for a smaller tenant is quick.
const MIN_ROWS: u32 = 20;
/// How many of the move's largest tenants are compared with the planner's estimate.
const TENANTS: u32 = 10;

impl Session {
    /// Leaves out the tables on which [`Self::refresh_statistics`] would do nothing, given their numbers of moved rows.
    pub async fn worth_analyzing<'a>(
        &self,
        moved: Vec<Selection<'a>>,
        counts: &[i64],
    ) -> Vec<Selection<'a>> {
        let names: Vec<String> = moved.iter().map(|rows| rows.table.sql()).collect();
        let query = format!(
            "SELECT total > 0 AND total > least({MIN_ROWS}, (SELECT reltuples FROM pg_class WHERE oid = to_regclass(moved.name)))
             FROM unnest($1::text[], $2::bigint[]) WITH ORDINALITY moved (name, total, place) ORDER BY place"
        );
        let Ok(answers) = self
            .connection
            .query_prepared(&query, &[&names, &counts])
            .await
        else {
            return moved;
        };
        let tables = moved.into_iter().zip(answers);
        tables
            .filter_map(|(rows, answer)| answer.get::<_, bool>(0).then_some(rows))
            .collect()
    }

    /// Analyzes the table if the moved rows are most of it, and its tenant column if the planner expects under half of
    /// a tenant's rows. A failure only costs speed, so it does not stop the move.
    pub async fn refresh_statistics(&self, moved: &Selection<'_>) {
        let table = moved.table;
        let tenant = ident(&table.tenant);
        let largest = moved.select_sql(&format!(
            "{tenant}::text AS name, count(*) AS rows, sum(count(*)) OVER () AS total"
        ));
        let explain = format!(
            "EXPLAIN (FORMAT JSON) SELECT FROM {} WHERE {tenant} = ",
            table.sql()
        );
        let code = block(&format!(
            "#variable_conflict use_column
             DECLARE annulus_tenant record; annulus_plan json;
             BEGIN
                 FOR annulus_tenant IN {largest} GROUP BY 1 ORDER BY 2 DESC LIMIT {TENANTS} LOOP
                     IF annulus_tenant.total > (SELECT reltuples FROM pg_class WHERE oid = {}::regclass) THEN
                         ANALYZE {name};
                         RETURN;
                     END IF;
                     EXIT WHEN annulus_tenant.rows <= {MIN_ROWS};
                     EXECUTE {} || quote_literal(annulus_tenant.name) INTO annulus_plan;
                     IF annulus_tenant.rows > 2 * (annulus_plan #>> '{{0, Plan, Plan Rows}}')::numeric THEN
                         ANALYZE {name} ({tenant});
                         RETURN;
                     END IF;
                 END LOOP;
             END",
            literal(&table.sql()),
            literal(&explain),
            name = table.sql(),
        ));
        if let Err(error) = self.run(&format!("{USE_INDEXES}; {code}")).await {
            tracing::warn!(%table, %error, "cannot analyze the copied table");
        }
    }
}
