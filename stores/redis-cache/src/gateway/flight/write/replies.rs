//! What the servers' replies mean for a write to a shared slot.

use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{BUSY, Origin, Run, Shared, Stage};
use crate::{
    client::member,
    gateway::{
        backend::{Access, Command, Kind, Unit},
        flight::{
            Clock, Flight, Op,
            carry::{Carry, Progress},
            replay,
        },
        image::Image,
        resp,
    },
};

/// How long a replay waits for an earlier write, whose gateway may be gone, before an image replaces both.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_millis(50);
/// A replica's replay also waits for as long as the image would take.
const TIMEOUT_PER_MIB: Duration = Duration::from_millis(32);
const MAX_PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(1);

fn predecessor_timeout(image: &Image) -> Duration {
    let bytes = image.missing_bytes().filter(|_| image.is_keyed());
    let mib = u32::try_from(bytes.unwrap_or(0) >> 20).unwrap_or(u32::MAX);
    MAX_PREDECESSOR_TIMEOUT.min(PREDECESSOR_TIMEOUT + TIMEOUT_PER_MIB * mib)
}

impl Flight {
    /// Takes a unit that the server has answered.
    pub(in crate::gateway::flight) fn finish_step(
        &mut self,
        unit: Unit,
        ops: &mut [Op],
        clock: Clock,
    ) {
        let Some(mut shared) = self.shared.take() else {
            return;
        };
        let node = member(&unit.lookup, unit.node).node_id.clone();
        let rounded = shared.rounded();
        let result = if !rounded.is_empty() {
            for ((_, image), command) in rounded.into_iter().zip(&unit.commands) {
                image.refine(reply_of(command).and_then(resp::decode));
            }
            Ok(())
        } else if let Some(carry) = (shared.attempt.carry)
            .take_if(|carry| !carry.is_fetching() || unit.access == Access::Fetch)
        {
            self.advance_carry(&mut shared, carry, &unit, clock)
        } else if unit.access == Access::Store {
            self.advance_store(&mut shared, &unit, clock)
        } else if shared.has_new_owner() {
            last_reply(&unit.commands).and_then(|reply| shared.follow_takeover(&reply))
        } else {
            self.advance(&mut shared, unit, ops)
        };
        self.shared = Some(shared);
        if let Err(reason) = result {
            self.end(ops, format!("the server of node {node}: {reason}"));
        }
    }

    fn advance_carry(
        &mut self,
        shared: &mut Shared,
        mut carry: Carry,
        unit: &Unit,
        clock: Clock,
    ) -> Result<(), String> {
        let is_keyed = carry.is_keyed();
        let progress = carry.advance(&last_reply(&unit.commands)?);
        match progress.ok_or("unexpected reply")? {
            Progress::Next => {}
            Progress::Wait => {
                if clock.elapsed >= clock.timeout && !shared.settle_at_rest(self) {
                    return Err(BUSY.to_owned());
                }
                self.waits = true;
                // The replicas are asked again, because another write's dump may arrive meanwhile.
                if is_keyed {
                    return Ok(());
                }
            }
            Progress::Arrived { is_dropped } => {
                self.dropped += u64::from(is_dropped);
                self.has_carried = true;
            }
            Progress::Restart => {
                shared.attempt.abandon(Stage::Start);
                return Ok(());
            }
        }
        shared.requests += u8::from(is_keyed && carry.is_done());
        shared.attempt.carry = Some(carry).filter(|carry| !carry.is_done());
        Ok(())
    }

    fn advance_store(
        &mut self,
        shared: &mut Shared,
        unit: &Unit,
        clock: Clock,
    ) -> Result<(), String> {
        let attempt = &mut shared.attempt;
        let letters: String =
            resp::decode(&last_reply(&unit.commands)?).ok_or("unexpected reply")?;
        self.dropped += letters.matches('D').count() as u64;
        if letters.matches(['S', 'D']).count() == shared.keys.len()
            && let Some(origin) = shared.run.as_mut().and_then(|run| run.origin.as_mut())
        {
            origin.holders.push(unit.node);
        }
        let Stage::Stamped(images, _) = &attempt.stage else {
            return Ok(());
        };
        if letters.contains('R') {
            attempt.abandon(Stage::Outdated);
        } else if letters.contains('I') {
            shared.requests += u8::from(!attempt.is_exact);
            attempt.abandon(Stage::Start);
        } else if letters.contains(['W', 'N']) {
            let since = *attempt.waiting_since.get_or_insert(clock.elapsed);
            // The clock starts again when another flight makes progress.
            let is_overdue = |image| clock.elapsed.abs_diff(since) >= predecessor_timeout(image);
            let needed = (shared.keys.iter().zip(images).zip(letters.chars())).filter(
                |((_, image), letter)| *letter == 'N' || (*letter == 'W' && is_overdue(image)),
            );
            let carry = Carry::of(needed.map(|pair| pair.0), attempt.owner, &attempt.peers);
            attempt.carry = attempt.carry.take().or(carry);
            self.waits = attempt.carry.is_none();
        } else {
            attempt.peers.retain(|peer| *peer != unit.node);
            if attempt.peers.is_empty() {
                // The images of any further keys take another attempt.
                shared.keys.drain(..images.len());
                (self.is_done, attempt.stage) = (shared.keys.is_empty(), Stage::Start);
            }
        }
        Ok(())
    }

    /// Takes the reply of the owner or the former owner.
    fn advance(&mut self, shared: &mut Shared, unit: Unit, ops: &mut [Op]) -> Result<(), String> {
        let (steps, commands): (Vec<_>, Vec<_>) = unit
            .commands
            .into_iter()
            .partition(|command| command.kind == Kind::Step);
        // `merge` returns a string of letters.
        let letters = steps
            .iter()
            .filter_map(reply_of)
            .filter(|reply| reply.starts_with(b"$"));
        self.dropped += letters.flatten().filter(|letter| **letter == b'D').count() as u64;
        if let Stage::Peeked(images) = &shared.attempt.stage
            && shared.has_more(images)
        {
            last_reply(&steps)?;
            shared.attempt.merged += images.len();
            shared.attempt.stage = Stage::Merged;
            return Ok(());
        }
        match unit.access {
            Access::Peek => {
                let attempt = &mut shared.attempt;
                let keys = &shared.keys[attempt.merged..];
                let images = images_of(&steps, keys)?;
                attempt.carry = Carry::of(unfetched(keys, &images), unit.node, &[attempt.owner]);
                attempt.stage = Stage::Peeked(images);
            }
            Access::Write => {
                self.keep_replies(commands.into_iter(), ops);
                self.is_done = true;
            }
            _ => {
                // Even if the new owner rejects a command, the former one still has its effect.
                let commands = commands.into_iter().map(|command| Command {
                    is_rejected: command.is_rejected && command.superseded.is_none(),
                    ..command
                });
                self.keep_replies(commands, ops);
                self.advance_stamp(shared, &steps, unit.is_interleaved, ops)?;
            }
        }
        Ok(())
    }

    fn advance_stamp(
        &mut self,
        shared: &mut Shared,
        steps: &[Command],
        is_interleaved: bool,
        ops: &[Op],
    ) -> Result<(), String> {
        let (attempt, keys, writes) = (&mut shared.attempt, &shared.keys, self.write_ops(ops));
        // A later attempt has no commands to replay.
        let replayable = std::mem::take(&mut shared.replayable);
        let mut images = images_of(steps, keys);
        if let (Ok(images), [.., begin, _], false) = (&mut images, steps, replayable.is_empty()) {
            let states: Vec<Vec<u64>> = reply_of(begin).and_then(resp::decode).unwrap_or_default();
            for (at, (image, before)) in images.iter_mut().zip(&states).enumerate() {
                // With several replicas, versions do not reveal another write between the steps.
                if replayable[at] && image.needs_fetch() && (image.is_exact() || !is_interleaved) {
                    image.replay = replay::encode(&keys[at], before, &writes, image);
                }
            }
        }
        // Even if no command ran, the key's next replay starts from the new version.
        let has_replay = images.iter().flatten().any(|image| image.replay.is_some());
        if !has_replay && writes.iter().all(|op| op.command.is_rejected) {
            self.is_done = true;
            return Ok(());
        }
        let (was_exact, origin) = match shared.run.take() {
            Some(run) => (run.is_exact, run.origin),
            None => {
                let version = images.iter().flatten().map(|image| image.version).min();
                let origin = version.map(|version| Origin {
                    lookup: attempt.lookup.clone(),
                    version,
                    ends_copy_early: images.iter().flatten().any(Image::is_keyed),
                    is_interleaved,
                    key_count: keys.len(),
                    holders: SmallVec::new(),
                });
                (false, origin)
            }
        };
        let run = shared.run.insert(Run {
            owner: attempt.owner_name(),
            generation: attempt.lookup.snapshot().generation.0,
            epoch: attempt.lookup.epoch().0,
            is_exact: was_exact,
            origin,
            must_repeat: false,
        });
        let images = images?;
        run.is_exact |=
            images.iter().any(Image::is_exact) || (attempt.is_exact && images.len() < keys.len());
        if images.iter().any(Image::is_refused) {
            attempt.stage = Stage::Outdated;
        } else {
            self.is_done = attempt.peers.is_empty();
            attempt.carry = Carry::of(unfetched(keys, &images), attempt.owner, &attempt.peers)
                .filter(|_| !self.is_done);
            attempt.stage = Stage::Stamped(images, false);
        }
        Ok(())
    }
}

fn unfetched<'a>(
    keys: &'a [Bytes],
    images: &'a [Image],
) -> impl Iterator<Item = (&'a Bytes, &'a Image)> {
    (keys.iter().zip(images)).filter(|(_, image)| image.is_exact() && image.needs_fetch())
}

fn images_of(steps: &[Command], keys: &[Bytes]) -> Result<Vec<Image>, String> {
    Image::parse_all(&last_reply(steps)?, keys.len()).ok_or_else(|| "unexpected images".into())
}

fn reply_of(command: &Command) -> Option<&Bytes> {
    command.reply.as_ref()?.as_ref().ok()
}

/// The last command's reply, or the first error.
fn last_reply(commands: &[Command]) -> Result<Bytes, String> {
    let mut last = None;
    for command in commands {
        match reply_of(command).ok_or("it gave no reply")? {
            reply if resp::is_error(reply) => return Err(resp::error_text(reply)),
            reply => last = Some(reply.clone()),
        }
    }
    Ok(last.unwrap_or_default())
}
