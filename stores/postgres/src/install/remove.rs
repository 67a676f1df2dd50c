//! Plans the removal of the guard.

use tokio_postgres::error::SqlState;

use super::{
    enforce::{ALLOW, ALLOW_FORCED},
    installed::{self, Relation, Served, problem},
    step::Step,
};
use crate::{Config, Connection, Error, error::At as _, quote::ident};

/// Without the guard, a staged or retained copy would look like live data.
const REQUIRE_IDLE: &str = "DO $$
DECLARE
    busy record;
BEGIN
    FOR busy IN SELECT * FROM annulus.slots WHERE tracking OR state NOT IN ('absent', 'serving') LOOP
        RAISE object_in_use USING
            MESSAGE = format('cannot remove the guard: slot %s is %s', busy.slot, replace(busy.state, 'serving', 'moving')),
            HINT = format('Wait until `annulus move list %1$s` is empty and the old copies are deleted. '
                '`annulus ring discard-retained %1$s` ends their grace period.', (SELECT ring FROM annulus.member));
    END LOOP;
END $$;
";

/// The user's objects that dropping the schema would take with it. `$1` lists the slot indexes.
const DEPENDENTS: &str = "
    SELECT DISTINCT pg_describe_object(classid, objid, objsubid)
    FROM pg_depend, pg_identify_object_as_address(classid, objid, 0) it
    WHERE deptype = 'n' AND (refclassid, refobjid) IN (
            SELECT classid, objid FROM pg_depend
            WHERE refclassid = 'pg_namespace'::regclass AND refobjid = 'annulus'::regnamespace)
        AND object_names[1] <> 'annulus'
        AND NOT (it.type IN ('trigger', 'policy') AND starts_with(object_names[3], 'annulus_'))
        AND NOT (it.type = 'index' AND coalesce(pg_partition_root(objid), objid::regclass)::text = ANY ($1))
    ORDER BY 1";

pub(super) async fn plan(db: &Connection, config: &Config) -> Result<Vec<Step>, Error> {
    if !installed::has_schema(db).await? {
        return Ok(Vec::new());
    }
    match db.batch_execute(REQUIRE_IDLE).await.at(db.address()) {
        Err(error) if error.code() == Some(&SqlState::OBJECT_IN_USE) => {
            return Err(Error::Refused(error.to_string()));
        }
        result => result?,
    }
    let relations = installed::relations(db, config).await?;
    let indexes: Vec<&String> = relations
        .iter()
        .flat_map(|relation| &relation.indexes)
        .collect();
    let rows = db.query(DEPENDENTS, &[&indexes]).await.at(db.address())?;
    if !rows.is_empty() {
        let names: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        return Err(problem(
            db,
            format!("the annulus schema is used by {}", names.join(", ")),
            "drop or change those objects",
        ));
    }
    let mut steps: Vec<Step> = relations.iter().flat_map(unguard).collect();
    steps.push(Step::transaction(
        "dropping the annulus schema".to_owned(),
        &while_idle("DROP SCHEMA annulus CASCADE;\n"),
    ));
    Ok(steps)
}

/// A member that loses its records can neither serve its slots nor hand them over, so it may be
/// uninstalled only together with the owners of all other slots.
pub(super) fn check_whole_ring(
    members: &[Connection],
    served: &[Option<Served>],
) -> Result<(), Error> {
    for (db, share) in members.iter().zip(served) {
        let Some(Served {
            ring,
            node,
            slots,
            slot_count,
        }) = share
        else {
            continue;
        };
        let is_listed = |slot| {
            served
                .iter()
                .flatten()
                .any(|served| served.ring == *ring && served.slots.contains(&slot))
        };
        if !slots.is_empty() && !(0..*slot_count).all(is_listed) {
            let message = format!(
                "{node} still serves {} of the {slot_count} slots of the ring {ring}",
                slots.len()
            );
            let fix = format!(
                "run `annulus node drain {ring} {node}` first, or list every shard to give up the ring. \
                 If the other shards are lost or already uninstalled, run `DELETE FROM annulus.member` here"
            );
            return Err(problem(db, message, &fix));
        }
    }
    Ok(())
}

/// Repeats the check under a lock, because a move may have started since the plan was made.
fn while_idle(sql: &str) -> String {
    format!("LOCK TABLE annulus.slots IN EXCLUSIVE MODE;\n{REQUIRE_IDLE}{sql}")
}

pub(super) fn unguard(relation: &Relation) -> Vec<Step> {
    let name = &relation.name;
    let (mut steps, mut sql) = (Vec::new(), String::new());
    for trigger in &relation.triggers {
        sql += &format!("DROP TRIGGER {} ON {name};\n", ident(trigger));
    }
    for index in &relation.indexes {
        sql += &format!("DROP INDEX {index};\n");
    }
    for policy in &relation.policies {
        sql += &format!("DROP POLICY {policy} ON {name};\n");
        match policy.as_str() {
            ALLOW | ALLOW_FORCED if relation.has_user_policies => {
                steps.push(Step::note(&format!(
                    "row security stays on for {name}, which now has other policies"
                )));
            }
            ALLOW => {
                sql += &format!(
                    "ALTER TABLE {name} DISABLE ROW LEVEL SECURITY, NO FORCE ROW LEVEL SECURITY;\n"
                )
            }
            ALLOW_FORCED => sql += &format!("ALTER TABLE {name} DISABLE ROW LEVEL SECURITY;\n"),
            _ => {}
        }
    }
    if !sql.is_empty() {
        steps.push(Step::alter(
            format!("removing the guard from {name}"),
            name,
            &while_idle(&sql),
        ));
    }
    steps
}
