//! The replication of the shared tables that change.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::{
    Connection, Error, Progress, TablesFile,
    connect::{secret, split_address},
    error::At as _,
    install::texts,
    quote::{ident, literal, qualified},
    secrets::{exposes_password, has_password},
    tables_file::Shared,
};

const SYNC_TIMEOUT: Duration = Duration::from_secs(600);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Shared {
    fn subscriptions_sql(&self) -> String {
        format!(
            "SELECT oid FROM pg_subscription WHERE {} = ANY (subpublications)
             AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())",
            literal(&self.publication)
        )
    }

    /// The quoted names of the tables that `shard` publishes or subscribes to.
    pub(super) async fn tables(
        &self,
        shard: &Connection,
        config: &TablesFile,
    ) -> Result<Vec<String>, Error> {
        let (address, publication) = (shard.address(), &self.publication);
        let query = format!(
            "SELECT DISTINCT nspname::text, relname::text FROM (
                 SELECT relid FROM pg_publication, pg_get_publication_tables(pubname::text) WHERE pubname = {}
                 UNION SELECT srrelid FROM pg_subscription_rel WHERE srsubid IN ({})) found
             JOIN pg_class c ON c.oid = coalesce(pg_partition_root(relid)::oid, relid) JOIN pg_namespace n ON n.oid = relnamespace",
            literal(publication),
            self.subscriptions_sql()
        );
        let rows = shard.query_typed(&query, &[]).await.at(address)?;
        let tables = Vec::from_iter(rows.iter().map(|row| qualified(row.get(0), row.get(1))));
        let is_reference =
            |name: &&String| config.references.iter().any(|table| table.sql() == **name);
        match tables.iter().find(|table| !is_reference(table)) {
            Some(other) => Err(Error::Refused(format!(
                "{address}: publication {publication} includes {other}, which is not a [[reference]] in the tables file"
            ))),
            None if tables.is_empty() => Err(Error::Refused(format!(
                "{address} neither publishes nor subscribes to any table in the publication {publication}, which [shared] names: \
                 create it as in docs/postgres/shared.md"
            ))),
            None => Ok(tables),
        }
    }

    /// Whether `shard` has the publication, and whether it subscribes to it.
    pub(super) async fn roles(&self, shard: &Connection) -> Result<(bool, bool), Error> {
        let query = format!(
            "SELECT EXISTS (SELECT FROM pg_publication WHERE pubname = {}), EXISTS ({})",
            literal(&self.publication),
            self.subscriptions_sql()
        );
        let row = shard
            .query_typed_one(&query, &[])
            .await
            .at(shard.address())?;
        Ok((row.get(0), row.get(1)))
    }

    /// Waits until `subscriber` has all that `writer` has committed, or with `may_fail`, as much as its schema can take.
    pub(super) async fn await_rows(
        &self,
        writer: &Connection,
        subscriber: &Connection,
        may_fail: bool,
    ) -> Result<(), Error> {
        let (address, own) = (subscriber.address(), self.subscriptions_sql());
        let end = texts(writer, "SELECT pg_current_wal_flush_lsn()::text")
            .await?
            .concat();
        let state = format!(
            "SELECT EXISTS (SELECT FROM pg_stat_subscription WHERE subid IN ({own}) AND relid IS NULL AND latest_end_lsn >= {}),
                    (SELECT coalesce(sum(apply_error_count), 0)::bigint FROM pg_stat_subscription_stats WHERE subid IN ({own}))",
            literal(&end)
        );
        let (began, mut earlier_errors) = (Instant::now(), None);
        loop {
            let row = subscriber.query_typed_one(&state, &[]).await.at(address)?;
            let errors: i64 = row.get(1);
            if row.get(0) || may_fail && errors > *earlier_errors.get_or_insert(errors) {
                return Ok(());
            }
            if began.elapsed() > CATCH_UP_TIMEOUT {
                return Err(Error::Refused(format!(
                    "{address} has not caught up with the shared tables of {} within {CATCH_UP_TIMEOUT:?}: its log has the cause. \
                     If it lacks a replicated column, add that column there until it has caught up",
                    writer.address()
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn connection(&self) -> Result<String, Error> {
        secret(&self.connection_file, "a connection string")
    }

    /// Fails unless the connection string's password may go to the shard at `address`, and from there to the writer.
    pub(super) async fn check_password_routes(
        &self,
        config: &TablesFile,
        address: &str,
    ) -> Result<(), Error> {
        let connection = self.connection()?;
        if !config.insecure_secrets && exposes_password(&connection, split_address(address)?.0) {
            return Err(Error::Refused(format!(
                "{} has a password but no sslmode, so {address} would send it to an unverified server, perhaps in \
                 plaintext: add sslmode=verify-full and sslrootcert, or pass --insecure-secrets",
                self.connection_file.display()
            )));
        }
        if has_password(&connection) {
            config.check_password_route(address).await?;
        }
        Ok(())
    }

    /// Creates the subscription unless there is one, and waits for its first copy.
    pub(super) async fn subscribe(
        &self,
        admin: &Connection,
        node: &str,
        report: &mut impl FnMut(Progress),
    ) -> Result<(), Error> {
        let (address, own) = (admin.address(), self.subscriptions_sql());
        if texts(admin, &format!("SELECT '' FROM ({own}) found"))
            .await?
            .is_empty()
        {
            // It is also the name of the replication slot, which allows few characters.
            let name = format!("shared_{node}").to_lowercase();
            let name = name.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
            report(Progress::at(
                address,
                format!("creating the subscription {name}"),
            ));
            let create = format!(
                "CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION {}",
                ident(&name),
                literal(&self.connection()?),
                ident(&self.publication)
            );
            admin.batch_execute(&create).await.at(address)?;
        }
        report(Progress::at(
            address,
            "waiting for the shared tables' first copy",
        ));
        let state = format!(
            "SELECT count(*) FILTER (WHERE srsubstate NOT IN ('s', 'r')),
                    (SELECT coalesce(sum(sync_error_count + apply_error_count), 0)::bigint FROM pg_stat_subscription_stats WHERE subid IN ({own}))
             FROM pg_subscription_rel WHERE srsubid IN ({own})"
        );
        let (began, mut earlier_errors) = (Instant::now(), None);
        loop {
            let row = admin.query_typed_one(&state, &[]).await.at(address)?;
            let (left, errors): (i64, i64) = (row.get(0), row.get(1));
            if left == 0 {
                return Ok(());
            }
            if errors > *earlier_errors.get_or_insert(errors) || began.elapsed() > SYNC_TIMEOUT {
                return Err(Error::Refused(format!(
                    "{address}: the subscription has yet to copy {left} table(s), after {errors} error(s), which are in the server's log"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
