//! Makes sure that the members are scratch members, and brings them into a known state.

use std::{io, net::Ipv4Addr};

use annulus_ring::Slot;
use tokio::net::TcpSocket;

use super::{
    CheckError, Config, Probe, Result,
    session::{Check, FIRST, History, KEYS_PER_SLOT, MOVING, RESIDENT, SECOND},
    violation,
};
use crate::{Origin, Perform, Task, TaskError, TaskKind, Token};

/// No ring counts this far, so a higher stored counter marks the member of an earlier check.
const FIRST_COUNTER: u64 = 1 << 50;
/// Exceeds the number of tokens that one run uses.
const COUNTERS_PER_RUN: u64 = 1 << 20;

impl<'a, M: Perform, P: Probe> Check<'a, M, P> {
    /// Takes over two members that are empty, or that an earlier check has used.
    ///
    /// # Errors
    /// [`CheckError::Unsuitable`] if `config` is invalid, or a member is unreachable or may hold other data.
    /// [`CheckError::Violation`] if a member's first activation fails.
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
        };
        let (mut counter, mut unused) = (FIRST_COUNTER, Vec::new());
        for member in [FIRST, SECOND] {
            match check.last_counter(member).await {
                Ok(Some(last)) => counter = counter.max(last),
                Ok(None) => unused.push(member),
                Err(error) => return Err(check.not_scratch(member, &error)),
            }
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
        check.history.counter = counter.saturating_add(COUNTERS_PER_RUN);
        for member in unused {
            check
                .assign(Origin::Bootstrap, member, member == FIRST)
                .await?;
        }
        Ok(check)
    }

    fn not_scratch(&self, member: usize, error: &CheckError) -> CheckError {
        let address = &self.config.addresses[member];
        CheckError::Unsuitable(format!("cannot use {address} as a scratch member: {error}"))
    }

    /// A counter of the last check on this member, or `None` if it is unused. The lowest token changes
    /// nothing, even if the mover ignores the identity of a member in production.
    async fn last_counter(&mut self, member: usize) -> Result<Option<u64>> {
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
                let used = entries.filter(|it| it.state != "absent" || it.activation.is_some());
                used.map(|it| it.activation.unwrap_or_default()).max()
            }
        };
        if stored.is_some_and(|token| token.counter < FIRST_COUNTER) {
            return violation("it has been a member of a ring".to_owned());
        }
        let own_rows = stored.map_or(0, |_| self.keys.len() * KEYS_PER_SLOT);
        match self.send(member, &[]).await? {
            Some(found) if found.rows > own_rows => {
                violation(format!("it holds data ({} rows)", found.rows))
            }
            _ => Ok(stored.map(|token| token.counter)),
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

    /// Leaves the moving slots only on the first member, from any state, and writes every key.
    pub(super) async fn reset(&mut self) -> Result {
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
