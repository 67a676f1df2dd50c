//! The parts of [`Case::Late`](super::Case::Late) that test how a member compares tokens, and for which slots.

use std::mem::swap;

use super::{
    Probe, Result,
    cases::EVERY_TASK,
    session::{Check, FIRST, MOVING, RESIDENT, TOKEN_HINT, describe},
    violation, with_hint,
};
use crate::{
    Origin, Perform, Task,
    TaskKind::{Cancel, Delete},
    Token,
};

/// Lower than either part of the check's tokens, but higher as text, even with zeros in front of short numbers.
const HIGHER_AS_TEXT: u64 = 999_999_999_999_999;

impl<M: Perform, P: Probe> Check<'_, M, P> {
    /// The unusual tokens are all too low, so a correct member stores none and later checks can use them again.
    pub(super) async fn token_order(&mut self) -> Result {
        let newest = self.task(Cancel, FIRST);
        self.succeed(&newest).await?;
        let (generation, counter) = (newest.token.generation, newest.token.counter);
        let higher_in_32_bits = |part: u64| part - u64::from(u32::MAX);
        // Each flaw passes the rows above its own, so the first failure names the cause.
        let lower_tokens = [
            (0, counter - 1, "Check the token in every task"),
            (
                generation - 1,
                counter + 1,
                "Compare the generations first, and exactly",
            ),
            (
                generation,
                counter - 1,
                "Compare the counters too, and exactly: one floating-point number cannot hold both parts",
            ),
            (
                higher_in_32_bits(generation),
                counter,
                "Compare generations in 64 bits, not 32",
            ),
            (
                generation,
                higher_in_32_bits(counter),
                "Compare counters in 64 bits, not 32",
            ),
            (
                generation,
                HIGHER_AS_TEXT,
                "Compare counters as numbers, not as text",
            ),
            (
                HIGHER_AS_TEXT,
                counter,
                "Compare generations as numbers, not as text",
            ),
        ];
        for (generation, counter, hint) in lower_tokens {
            let token = Token {
                generation,
                counter,
            };
            let late = Task {
                token,
                ..newest.clone()
            };
            let reason = format!(
                "a task with a higher token had run ({token} is below {}). {hint}",
                newest.token
            );
            let stored = self.refuse_token(&late, &reason).await?;
            if stored != newest.token {
                return violation(format!(
                    "the late {} reported the stored_token {stored}, expected {}. {TOKEN_HINT}",
                    describe(&late),
                    newest.token
                ));
            }
        }
        // A recovery's survey has a new generation and a lower counter.
        self.history.generation += 1;
        let mut recovered = newest;
        recovered.token = Token {
            generation: self.history.generation,
            counter: counter - 1,
        };
        let hint = "A higher generation outranks any counter";
        with_hint(self.succeed(&recovered).await, hint).map(drop)
    }

    /// Moves each slot away from `source` in a move of its own, with higher tokens for the slot `newer`.
    /// The other move must go on, and a late task for both slots must fail.
    pub(super) async fn tokens_per_slot(&mut self, source: usize, newer: u32) -> Result {
        let older = if newer == MOVING[0] {
            MOVING[1]
        } else {
            MOVING[0]
        };
        let reason = one_slot_reason(newer);
        let mut other_move = (0, String::new());
        for kind in EVERY_TASK {
            let late = self.task(kind, source);
            let overtaken = only_slot(self.task(kind, source), older);
            self.switch_move(&mut other_move);
            let newest = only_slot(self.task(kind, source), newer);
            self.succeed(&newest).await?;
            self.switch_move(&mut other_move);
            // It may change the older slot before it fails. That slot's own task then repeats the work.
            self.refuse_token(&late, &reason).await?;
            match self.attempt(&overtaken).await? {
                Err(error) if error.stored_token == Some(newest.token) => {
                    return violation(format!(
                        "{} of slot {older} was refused for the token of slot {newer}: {error}. \
                         Store one token for each slot, not one for the whole store",
                        describe(&overtaken)
                    ));
                }
                result => self.record(&overtaken, result)?,
            };
        }
        Ok(())
    }

    fn switch_move(&mut self, (move_id, cursor): &mut (u64, String)) {
        swap(&mut self.history.move_id, move_id);
        swap(&mut self.history.cursor, cursor);
    }

    /// Surveys and first activations check and store the token even for slots that they do not list.
    /// The moving slots must be absent on `member`, so that a `delete` changes only their tokens.
    pub(super) async fn tokens_of_all_slots(&mut self, member: usize) -> Result {
        let resident = [RESIDENT[member]];
        for slot in MOVING {
            let late = [
                self.survey(member),
                self.first_activation(Origin::Recovery, member, &resident),
                self.first_activation(Origin::Bootstrap, member, &resident),
            ];
            let delete = only_slot(self.task(Delete, member), slot);
            self.succeed(&delete).await?;
            for task in &late {
                self.refuse_token(task, &one_slot_reason(slot)).await?;
            }
        }
        for mut task in [
            self.survey(member),
            self.first_activation(Origin::Recovery, member, &resident),
            self.task(Delete, member),
        ] {
            let late = self.task(Delete, member);
            task.token = self.next_token();
            self.succeed(&task).await?;
            for slot in MOVING {
                let reason = format!(
                    "{} had run with a higher token. Store the token for every slot, including slot {slot}",
                    describe(&task)
                );
                self.refuse_token(&only_slot(late.clone(), slot), &reason)
                    .await?;
            }
        }
        Ok(())
    }

    /// Performs a task that must fail for its token, and returns the member's.
    pub(super) async fn refuse_token(&mut self, task: &Task, reason: &str) -> Result<Token> {
        let error = self.refuse(task, reason).await?;
        let (name, newest) = (describe(task), self.last_token());
        match error.stored_token {
            Some(stored) if task.token < stored && stored <= newest => Ok(stored),
            Some(stored) => violation(format!(
                "the late {name} reported the stored_token {stored}, expected one above {} and at most {newest}. {TOKEN_HINT}",
                task.token
            )),
            None => violation(format!(
                "the late {name} failed without the member's stored_token: {error}"
            )),
        }
    }
}

fn one_slot_reason(slot: u32) -> String {
    format!("slot {slot} had a higher token. Check the token of every slot")
}

fn only_slot(mut task: Task, slot: u32) -> Task {
    task.slots = vec![slot];
    task.groups[0].slots = vec![slot];
    task
}
