//! The rules for stores without an identity. No task removes an identity, so only a store's first check can
//! test them, and only before its first case.

use super::{
    Probe, Result,
    cases::as_stranger,
    session::{Check, FIRST, SECOND},
    with_hint,
};
use crate::{
    Perform, Task,
    TaskKind::{Activate, Cancel, CatchUp, Copy, Delete, Fence, Unfence},
    Token,
};

impl<M: Perform, P: Probe> Check<'_, M, P> {
    /// Whether `member` accepts a survey under any name. The lowest token changes nothing.
    ///
    /// The stranger goes first: otherwise an identity that a survey has recorded would look like one from an
    /// earlier check.
    pub(super) async fn is_unnamed(&mut self, member: usize) -> Result<bool> {
        let survey = Task {
            token: Token::default(),
            ..self.survey(member)
        };
        let stranger = as_stranger(&survey, &self.member(member).node);
        if !matches!(self.attempt(&stranger).await, Ok(Ok(_))) {
            return Ok(false);
        }
        let hint = "It had just succeeded under the name stranger. A survey must not record an identity: \
                    fix that, and replace the store";
        with_hint(self.succeed(&survey).await.map(|_| true), hint)
    }

    fn strangers_survey(&mut self, member: usize) -> Task {
        as_stranger(&self.survey(member), &self.member(member).node)
    }

    /// Checks that the task `by` has recorded the identity of `member`.
    pub(super) async fn expect_identity(&mut self, member: usize, by: &str) -> Result {
        let survey = self.strangers_survey(member);
        let node = self.member(member).node;
        let reason = format!("the store is {node}. {by} must record a new store's identity");
        self.refuse(&survey, &reason).await.map(drop)
    }

    /// The second member joins as in a real ring, through a copy. It must be empty and have no identity.
    pub(super) async fn join_by_copy(&mut self) -> Result {
        let reason = "scratch2 had no identity";
        self.refuse_steps(FIRST, &[CatchUp, Fence, Activate], reason)
            .await?;
        self.refuse_steps(SECOND, &[Copy, Unfence, Cancel], reason)
            .await?;
        let hint = "A delete must proceed on a store without an identity";
        with_hint(self.steps(SECOND, &[Delete]).await, hint)?;
        let survey = self.strangers_survey(SECOND);
        let hint =
            "Only a first activation, or a copy to the store, may record scratch2's identity";
        with_hint(self.succeed(&survey).await, hint)?;
        let hint = "A copy must accept an empty target without an identity";
        with_hint(self.steps(FIRST, &[Copy]).await, hint)?;
        self.expect_identity(SECOND, "A copy").await
    }
}
