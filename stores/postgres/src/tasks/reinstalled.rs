//! Keeps a recovery from passing over the rows of a member that has lost its records.

use annulus_mover::{Task, TaskError, Token};

use super::{
    PostgresMover, Result,
    records::{ABSENT, Records, SERVING},
    session::{Session, update},
};

impl PostgresMover {
    /// Fails if other members have given slots to this one, which has rows but no record of them. A reinstalled
    /// member looks like a backup from before the ring, so only the operator knows whether its rows are current.
    pub(super) async fn refuse_unrecorded_slots(
        &self,
        task: &Task,
        session: &Session,
        records: &Records,
    ) -> Result {
        if !records.is_standalone {
            return Ok(());
        }
        let node = &session.member.node;
        let mut others = Vec::new();
        for member in task.members.iter().filter(|member| member.node != *node) {
            let mut other = Session::open(&self.config, task, member).await?;
            other.slots.clone_from(&session.slots);
            others.push(other.records(task).await?);
        }
        let mut slots = records.in_state(&[ABSENT]);
        slots.retain(|&slot| {
            let newest = others
                .iter()
                .filter_map(|other| other.get(slot))
                .filter(|record| record.state != ABSENT || record.activation.is_some())
                .max_by_key(|record| record.activation);
            newest.is_some_and(|record| {
                record.state != SERVING && record.to_node.as_ref().is_none_or(|to| to == node)
            })
        });
        if slots.is_empty() {
            return Ok(());
        }
        let Token {
            generation,
            counter,
        } = task.token;
        let serve = format!(
            "state = 'serving', activation_generation = {generation}, activation_counter = {counter}"
        );
        Err(TaskError::new(format!(
            "{node} has rows, but has lost its records of {} slot(s) that no other member serves. \
             If its rows are current, as after a reinstallation, run `{}` on it. \
             If they come from an old backup, run `{}`",
            slots.len(),
            update(&slots, &serve),
            update(&slots, "state = 'retained'")
        )))
    }
}
