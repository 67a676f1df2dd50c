//! Tests the mover's privileges. A grant by an administrator who is no superuser can succeed and yet give nothing.

use tokio_postgres::error::SqlState;

use crate::{Connection, Error, Problem, TablesFile, catalog, error::At as _};

const PRIVILEGES: &str = include_str!("../../sql/catalog/privileges.sql");
/// Hosted services allow the setting in ways that no catalog shows.
const SKIP_TRIGGERS: &str = "DO $$
    DECLARE before text := current_setting('session_replication_role');
    BEGIN
        PERFORM set_config('session_replication_role', 'replica', true), set_config('session_replication_role', before, true);
    END $$";
const SEES_ALL_ROWS: &str =
    "SELECT rolsuper OR rolbypassrls FROM pg_roles WHERE rolname = current_user";
const FIX: &str = "run the output of `annulus postgres grants --tables FILE` as an administrator. If that role has the \
                   privilege but cannot grant it, make it the `user` in the tables file";

/// The privileges without which a move fails.
pub(crate) async fn missing(db: &Connection, config: &TablesFile) -> Result<Vec<Problem>, Error> {
    let rows = catalog::query_afresh(db, config, PRIVILEGES).await?;
    let mut missing = Vec::from_iter(rows.iter().map(|row| row.get::<_, &str>(0)));
    match db.batch_execute(SKIP_TRIGGERS).await.at(db.address()) {
        Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
            missing.push("SET on session_replication_role, with which it copies rows without firing triggers");
        }
        result => result?,
    }
    let attributes = db
        .query_typed_one(SEES_ALL_ROWS, &[])
        .await
        .at(db.address())?;
    if !attributes.get::<_, bool>(0) && !config.allow_unenforced {
        missing
            .push("BYPASSRLS, which it needs unless the tables file has allow_unenforced = true");
    }
    Ok(Vec::from_iter(missing.iter().map(|privilege| {
        Problem::new(db, format!("role {} lacks {privilege}", config.user), FIX)
    })))
}
