//! Makes sure that the members are scratch members, and brings them into a known state.

use std::{io, net::Ipv4Addr};

use annulus_ring::Slot;
use tokio::net::TcpSocket;

use super::{
    CheckError, Config, Probe, Result,
    cases::UNTIL_FENCED,
    session::{Check, FIRST, History, KEYS_PER_SLOT, MOVING, RESIDENT, SECOND, TOKEN_HINT},
    violation, with_hint,
};
use crate::{Origin, Perform, Task, TaskError, TaskKind, Token};

/// Where both parts of the check's tokens begin. No ring gets this far, so it marks the member of an earlier check.
/// It needs more than 32 bits, as a recovered ring's generation does, and stays below the servers' limit of 2^53.
const TOKEN_BASE: u64 = 1 << 50;
/// Exceeds what one run adds to either part. The parts reach 2^53 after billions of runs.
const TOKENS_PER_RUN: u64 = 1 << 20;

/// Whether a token of the check has lost high bits.
pub(super) fn is_truncated(token: Token) -> bool {
    token.generation.min(token.counter) < TOKEN_BASE
}

impl<'a, M: Perform, P: Probe> Check<'a, M, P> {
    /// Takes over two members that are empty, or that an earlier check has used.
    ///
    /// # Errors
    /// [`CheckError::Unsuitable`] if `config` is invalid, or a member is unreachable or may hold other data.
    /// [`CheckError::Violation`] if a member's first activation fails, or a survey records an identity.
    pub async fn start(mover: &'a M, probe: Option<&'a P>, config: Config) -> Result<Self> {
        let unsuitable = CheckError::Unsuitable;
        if !(2..=20).contains(&config.slot_bits) {
            return Err(unsuitable(format!(
                "expected 2 to 20 slot bits, found {}",
                config.slot_bits
            )));
        }
        if config.addresses[FIRST] == config.addresses[SECOND] {
            return Err(unsuitable(format!(
                "both members have the address {}",
                config.addresses[FIRST]
            )));
        }
        let mut check = Self {
            mover,
            probe,
            unreachable: closed_port()
                .map_err(|error| unsuitable(format!("cannot reserve a loopback port: {error}")))?,
            keys: [0, 1, 2, 3].map(|slot| keys_of(slot, &config)),
            config,
            history: History::default(),
            new_stores: Ok(()),
            has_tested_join: false,
        };
        let (mut generation, mut counter) = (TOKEN_BASE, TOKEN_BASE);
        let (mut unused, mut is_unnamed) = (Vec::new(), [false; 2]);
        for member in [FIRST, SECOND] {
            is_unnamed[member] = check.is_unnamed(member).await?;
            match check.stored_token(member).await {
                Ok(Some(stored)) => {
                    generation = generation.max(stored.generation);
                    counter = counter.max(stored.counter);
                }
                Ok(None) => unused.push(member),
                Err(error) => return Err(check.not_scratch(member, &error)),
            }
        }
        // A broken copy or delete erases rows, so only a member that the probe has found empty may skip its bootstrap.
        check.has_tested_join = probe.is_some() && unused.len() == 2 && is_unnamed[SECOND];
        if check.has_tested_join {
            unused = vec![FIRST];
        }
        // A bootstrap without slots refuses any row. Its token leaves no mark if it does.
        for &member in &unused {
            let task = Task {
                token: Token::default(),
                ..check.first_activation(Origin::Bootstrap, member, &[])
            };
            if let Err(error) = check.succeed(&task).await {
                return Err(check.not_scratch(member, &error));
            }
        }
        check.history.generation = generation.saturating_add(TOKENS_PER_RUN);
        check.history.counter = counter.saturating_add(TOKENS_PER_RUN);
        for member in unused {
            let result = check
                .assign(Origin::Bootstrap, member, member == FIRST)
                .await;
            let hint = format!(
                "It had succeeded without slots and with the token 0.0, and now had {}. {TOKEN_HINT}",
                check.last_token()
            );
            with_hint(result, &hint)?;
            let named = check.expect_identity(member, "A first activation").await;
            check.new_stores = check.new_stores.and(named);
        }
        if check.has_tested_join {
            let joined = check.join_by_copy().await;
            check.new_stores = check.new_stores.and(joined);
        }
        Ok(check)
    }

    fn not_scratch(&self, member: usize, error: &CheckError) -> CheckError {
        let address = &self.config.addresses[member];
        CheckError::Unsuitable(format!("cannot use {address} as a scratch member: {error}"))
    }

    /// A token of the last check on this member, or `None` if it is unused. The lowest token changes
    /// nothing, even if the mover ignores the identity of a member in production.
    async fn stored_token(&mut self, member: usize) -> Result<Option<Token>> {
        let task = Task {
            token: Token::default(),
            ..self.survey(member)
        };
        let stored = match self.attempt(&task).await? {
            Err(TaskError {
                stored_token: Some(token),
                ..
            }) => Some(token),
            result => {
                let entries = self.record(&task, result)?.entries.into_iter();
                let used =
                    entries.filter(|entry| entry.state != "absent" || entry.activation.is_some());
                used.map(|entry| entry.activation.unwrap_or_default()).max()
            }
        };
        // One part suffices, because a broken mover may have truncated the other.
        if stored.is_some_and(|token| token.generation.max(token.counter) < TOKEN_BASE) {
            return violation("it has been a member of a ring".to_owned());
        }
        let own_rows = stored.map_or(0, |_| self.keys.len() * KEYS_PER_SLOT);
        match self.send(member, &[]).await? {
            Some(found) if found.rows > own_rows => {
                violation(format!("it holds data ({} rows)", found.rows))
            }
            _ => Ok(stored),
        }
    }

    /// Runs a first activation, with or without the moving slots.
    pub(super) async fn assign(
        &mut self,
        origin: Origin,
        member: usize,
        is_owner: bool,
    ) -> Result<Task> {
        let mut slots = if is_owner {
            MOVING.to_vec()
        } else {
            Vec::new()
        };
        slots.push(RESIDENT[member]);
        let task = self.first_activation(origin, member, &slots);
        self.succeed(&task).await?;
        Ok(task)
    }

    /// Stops the second member from serving the moving slots. If a recovery took them from it while it serves, a mover
    /// could refuse to delete its rows, as those of a second owner.
    async fn fence_second(&mut self) -> Result {
        let survey = self.survey(SECOND);
        let entries = self.succeed(&survey).await?.entries;
        let mut serving = entries.iter().filter(|entry| entry.state == "serving");
        if serving.any(|entry| entry.slots.contains(&MOVING[0])) {
            self.steps(SECOND, &UNTIL_FENCED).await?;
        }
        Ok(())
    }

    /// Leaves the moving slots only on the first member, from any state, and writes every key.
    pub(super) async fn reset(&mut self) -> Result {
        // A recovery below repairs whatever this leaves, and the cases report a mover's faults.
        drop(self.fence_second().await);
        (self.history.activations, self.history.has_destination) = Default::default();
        self.assign(Origin::Recovery, FIRST, true).await?;
        self.assign(Origin::Recovery, SECOND, false).await?;
        self.steps(SECOND, &[TaskKind::Delete]).await?;
        self.write(
            FIRST,
            &[MOVING[0], MOVING[1], RESIDENT[FIRST]],
            KEYS_PER_SLOT,
        )
        .await?;
        self.write(SECOND, &[RESIDENT[SECOND]], KEYS_PER_SLOT).await
    }
}

fn closed_port() -> io::Result<(String, TcpSocket)> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
    Ok((socket.local_addr()?.to_string(), socket))
}

fn keys_of(slot: u32, config: &Config) -> Vec<u64> {
    let slot_of = |key: &u64| {
        Slot::of(
            config.hash.hash(0, key.to_string().as_bytes()),
            config.slot_bits,
        )
    };
    let congruent = (u64::from(slot)..).step_by(1 << config.slot_bits);
    congruent
        .filter(|key| slot_of(key) == Slot(slot))
        .take(KEYS_PER_SLOT)
        .collect()
}
