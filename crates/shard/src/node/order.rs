//! A mover's request for one step, validated.

use annulus_mover::{TaskError, Token};
use annulus_ring::Slot;

use crate::{
    error::{StepResult, fail},
    records::{Hashing, Records},
    wire::{self, Record, State, Step},
};

pub(crate) struct Order {
    pub(crate) step: Step,
    pub(crate) address: wire::Address,
    pub(crate) token: Token,
    /// Distinct and ascending.
    pub(crate) slots: Vec<Slot>,
    pub(crate) peer: Option<wire::Peer>,
    pub(crate) tracking: u64,
    /// The slots whose token the step checks and stores.
    pub(super) scope: Vec<Slot>,
    /// The owner's activation of each slot, if the step erases rows.
    pub(super) activations: Vec<Token>,
    /// The token of an activation's fence, unless its mover or that of the fence is version 0.6.0.
    pub(super) fence: Option<Token>,
    epoch: u64,
    hashing: Hashing,
}

impl TryFrom<wire::StepRequest> for Order {
    type Error = TaskError;

    fn try_from(request: wire::StepRequest) -> StepResult<Self> {
        let step = request.step();
        let (Some(address), Some(layout), Some(token)) =
            (request.address, request.layout, request.token)
        else {
            return fail("the step lacks its address, layout or token");
        };
        let hashing = Hashing::new(layout).map_err(TaskError::new)?;
        let slots: Vec<Slot> = request.slots.into_iter().map(Slot).collect();
        let exists = |slot: &Slot| slot.index() < hashing.slot_count();
        if !slots.is_sorted_by(|left, right| left < right) || !slots.last().is_none_or(exists) {
            return fail("the step's slots must be slots of the ring, in ascending order");
        }
        if matches!(step, Step::Copy | Step::Erase) && request.activations.len() != slots.len() {
            return fail("the step lacks the owner's activations");
        }
        let scope = match step {
            Step::Survey | Step::Bootstrap | Step::Recover => {
                (0..).map(Slot).take_while(exists).collect()
            }
            _ => slots.clone(),
        };
        Ok(Self {
            step,
            address,
            token: token.into(),
            slots,
            peer: request.peer,
            tracking: request.tracking,
            scope,
            activations: request.activations.into_iter().map(Token::from).collect(),
            fence: request.fence.map(Token::from),
            epoch: request.epoch,
            hashing,
        })
    }
}

impl Order {
    /// Checks the identity and the token, and stores the token.
    pub(super) fn admit(&self, records: &mut Records) -> StepResult {
        records.check_identity(&self.address)?;
        records.adopt(&self.hashing)?;
        records.check_token(&self.scope, self.token)?;
        records.update(&self.scope, |record| record.token = Some(self.token.into()));
        Ok(())
    }

    /// Fails if a later task has taken over since [`Self::admit`].
    pub(crate) fn check_token(&self, records: &Records) -> StepResult {
        if records.all_slots().size_hint().0 != self.hashing.slot_count() {
            return fail("a task of a ring with another slot count has run");
        }
        records.check_token(&self.scope, self.token)
    }

    /// Fails unless every slot's record is `allowed`.
    pub(crate) fn expect(
        &self,
        records: &Records,
        expected: &str,
        allowed: impl Fn(&Record) -> bool,
    ) -> StepResult {
        match self.slots.iter().find(|slot| !allowed(records.get(**slot))) {
            None => Ok(()),
            Some(slot) => fail(format!(
                "slot {slot} is {}, expected {expected}",
                records.get(*slot).describe()
            )),
        }
    }

    /// Gives a record a new state, as of this task's epoch.
    pub(super) fn enter(&self, record: &mut Record, state: State) {
        record.set_state(state);
        (record.generation, record.epoch) = (self.token.generation, self.epoch);
        (record.is_final, record.is_revoked) = (false, false);
        record.owner = match state {
            State::Serving | State::Fenced => None,
            State::Absent | State::Staged | State::Retained => self.peer.clone(),
        };
        match state {
            State::Serving => record.destination = None,
            State::Fenced => record.destination.clone_from(&self.peer),
            State::Absent | State::Staged | State::Retained => {}
        }
    }

    pub(super) fn activate(&self, record: &mut Record) {
        self.enter(record, State::Serving);
        record.activation = Some(self.token.into());
    }
}
