//! Runs batches on one connection, so that each runs under the fence that admitted it or not at all.
//! See `docs/internals/gateway.md`.

use std::{
    io,
    rc::Rc,
    sync::LazyLock,
    time::{Duration, Instant},
};

use bytes::Bytes;
use redis::InfoDict;

use super::{
    Target,
    admission::{Fence, UNFENCED},
    cursor, deadlines,
    unit::{Access, Command, FENCE_CHANGED, Handling, Job, Kind, Outcome, Unit, interrupted},
    wire::{Wire, replica},
};
use crate::{
    deadline::offset_of,
    fence::{CLAIM, FENCE_KEY, HEAD, IMPORT_KEY, REVISION_KEY, SUMMARY, TOKEN},
    gateway::{
        failure::Failure,
        resp::{self, Protocol},
        steps,
    },
    session::{Identity, MAX_CHECK_GAP, RECHECK_INTERVAL, former_replid},
};

/// How often one batch is sent again because the fence has changed.
const MAX_RETRIES: usize = 4;
/// A connection without a fence is replaced after this time, because DNS may have led it astray.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);

const WRITE_REPLY: &str = "reply of a command that has run";

static WATCH: LazyLock<Bytes> = LazyLock::new(|| resp::strings(&["WATCH", REVISION_KEY]));
static READ_TOKEN: LazyLock<Bytes> = LazyLock::new(|| resp::strings(&["HGET", FENCE_KEY, TOKEN]));
/// This deletion changes nothing, but fails wherever writes do.
static TRY_WRITE: LazyLock<Bytes> = LazyLock::new(|| resp::strings(&["HDEL", FENCE_KEY, ""]));
/// Stops an importer. It too fails wherever writes do.
static END_IMPORT: LazyLock<Bytes> = LazyLock::new(|| resp::strings(&["HDEL", IMPORT_KEY, CLAIM]));

pub(super) struct Link {
    pub wire: Wire,
    target: Rc<Target>,
    protocol: Protocol,
    identity: Identity,
    opened: Instant,
    /// When the last check of the role was sent, and the one before it.
    role_checked: [Instant; 2],
    /// The fence, or why there is none.
    fence: Result<Rc<Fence>, String>,
    /// Whether the fence had this token after the last `WATCH`.
    is_watched: bool,
    _counted: Rc<()>,
}

/// The units that are yet to run.
fn pending(jobs: &mut [Job]) -> impl Iterator<Item = &mut Unit> {
    let units = jobs.iter_mut().flat_map(|job| &mut job.units);
    units.filter(|unit| unit.outcome == Outcome::Pending)
}

/// The units of the current batch. [`Link::put_commands`] gives its writes an unknown outcome.
fn sent(units: &mut [Unit]) -> impl Iterator<Item = &mut Unit> {
    units.iter_mut().filter(|unit| match &unit.outcome {
        Outcome::Unknown(reason) => reason.is_empty(),
        outcome => *outcome == Outcome::Pending,
    })
}

fn all_sent(jobs: &mut [Job]) -> impl Iterator<Item = &mut Unit> {
    jobs.iter_mut().flat_map(|job| sent(&mut job.units))
}

/// Whether a client other than an importer has a write among the pending units.
fn ends_import(jobs: &mut [Job]) -> bool {
    let mut commands = pending(jobs).flat_map(Unit::live);
    commands.any(|command| command.writes() && command.import.is_none())
}

/// Some servers let a script put a line break into an error, which then reads as two replies.
fn out_of_step() -> io::Error {
    io::Error::other("its replies do not match the commands")
}

impl Link {
    pub(super) async fn open(target: Rc<Target>, protocol: Protocol) -> io::Result<Self> {
        let opened = Instant::now();
        let (wire, identity) = Wire::connect(&target.context, &target.info, protocol).await?;
        Ok(Self {
            _counted: target.links.clone(),
            wire,
            target,
            protocol,
            identity,
            opened,
            role_checked: [opened; 2],
            fence: Err(UNFENCED.into()),
            is_watched: false,
        })
    }

    pub(super) fn should_redial(&self) -> bool {
        self.fence.is_err() && self.opened.elapsed() >= REDIAL_INTERVAL
    }

    /// Gives each unit an outcome. If this fails or is cancelled, the outcomes are still true, and the
    /// connection must be closed.
    pub(super) async fn run(&mut self, jobs: &mut [Job]) -> io::Result<()> {
        if pending(jobs).any(|unit| unit.needs_clock()) && self.target.clock.is_due() {
            self.wire.read_clock(&self.target.clock).await?;
        }
        if self.role_checked[0].elapsed() >= MAX_CHECK_GAP / 2 {
            // After this long, a check that followed a write might be unable to vouch for it.
            let checks_role = self.flush().await?;
            self.read_role(checks_role).await?;
        }
        let (mut retries, mut is_full) = (0, false);
        while retries < MAX_RETRIES {
            if !self.is_watched || pending(jobs).any(|unit| self.refusal(unit).is_some()) {
                self.synchronize().await?;
                for unit in pending(jobs) {
                    unit.outcome = self.refusal(unit).unwrap_or(Outcome::Pending);
                }
            }
            if pending(jobs).next().is_none() {
                return Ok(());
            }
            self.check_claim(jobs).await?;
            let is_atomic = |unit: &mut Unit| unit.writes() || unit.is_atomic;
            if is_full || !pending(jobs).any(is_atomic) {
                self.run_in_sequence(jobs).await?;
                retries += 1;
            } else if let Some(refusal) = self.run_in_transaction(jobs, &mut retries).await? {
                refuse_writes(jobs, &refusal);
                is_full = true;
            }
            if pending(jobs).next().is_none() {
                return Ok(());
            }
        }
        for unit in pending(jobs) {
            unit.outcome = self.refuse(unit, "its fence keeps changing");
        }
        Ok(())
    }

    /// Rejects an importer's writes unless it still has the server's claim. Watches the claim, so that a write
    /// through another connection aborts the next transaction.
    async fn check_claim(&mut self, jobs: &mut [Job]) -> io::Result<()> {
        if !pending(jobs).any(|unit| unit.live().any(|command| command.is_import_write())) {
            return Ok(());
        }
        self.wire.put(&["WATCH", IMPORT_KEY]);
        self.wire.put(&["HGET", IMPORT_KEY, CLAIM]);
        self.wire.flush().await?;
        let (watched, reply) = (self.wire.reply().await?, self.wire.reply().await?);
        if let Some(error) = [&watched, &reply]
            .into_iter()
            .find(|reply| resp::is_error(reply))
        {
            return Err(io::Error::other(resp::error_text(error)));
        }
        let claim = resp::decode::<Option<String>>(&reply).flatten();
        let claim = claim.filter(|_| !ends_import(jobs)).and_then(|text| {
            let (id, epoch) = text.split_once(' ')?;
            id.parse::<u64>().ok().zip(epoch.parse::<u64>().ok())
        });
        for unit in pending(jobs) {
            // A write to the slot's former owner ended only that server's claim.
            let has_owned = |epoch| {
                let fence = self.fence.as_ref();
                fence.is_ok_and(|fence| fence.has_owned(unit.slot, epoch))
            };
            let holder = claim.and_then(|(id, epoch)| has_owned(epoch).then_some(id));
            for command in unit.live() {
                if command.is_import_write() && command.import != holder {
                    command.reject(Err(Failure::refused(
                        "INUSE the key may have been written since the import began",
                    )));
                }
            }
        }
        Ok(())
    }

    fn refusal(&self, unit: &Unit) -> Option<Outcome> {
        match &self.fence {
            Ok(fence) => fence.refusal(unit, &mut self.target.refusals.borrow_mut()),
            Err(reason) => Some(self.refuse(unit, reason)),
        }
    }

    fn refuse(&self, unit: &Unit, reason: &str) -> Outcome {
        (self.target.refusals.borrow_mut()).refuse(self.fence.as_deref().ok(), unit, reason)
    }

    fn has_token(&self, reply: &[u8]) -> bool {
        self.fence.as_ref().is_ok_and(|fence| fence.token == reply)
    }

    /// Watches the fence, and reads it again if it has changed.
    async fn synchronize(&mut self) -> io::Result<()> {
        self.wire.put(&["UNWATCH"]);
        self.put_watch();
        let checks_role = self.flush().await?;
        self.wire.reply().await?;
        let (watched, token) = self.read_watch().await?;
        self.read_role(checks_role).await?;
        if resp::is_error(&watched) {
            self.fence = Err(resp::error_text(&watched));
        } else if !self.is_watched {
            self.fence = self.read_fence(&token).await?;
            self.is_watched = self.fence.is_ok();
            (self.target.context.has_seen_fence).update(|seen| seen || self.is_watched);
        }
        Ok(())
    }

    /// Takes the fence with `token` from another connection, or else reads the summary, or else all fields.
    async fn read_fence(&mut self, token: &Bytes) -> io::Result<Result<Rc<Fence>, String>> {
        let (identity, addressee) = (&self.identity, &self.target.addressee);
        let mut known = (self.target.fence.borrow().clone()).filter(|fence| fence.token == token);
        if known.is_none() {
            self.wire.put(&["HMGET", FENCE_KEY, TOKEN, HEAD, SUMMARY]);
            self.wire.flush().await?;
            known = Fence::parse_summary(&self.wire.reply().await?).map(Rc::new);
        }
        let fence = match known {
            Some(fence) if fence.belongs_to(identity, addressee) => Ok(fence),
            Some(_) => Err(UNFENCED.into()),
            None => {
                self.wire.put(&["HGETALL", FENCE_KEY]);
                self.wire.flush().await?;
                Fence::parse(&self.wire.reply().await?, identity, addressee).map(Rc::new)
            }
        };
        self.target.fence.replace(fence.clone().ok());
        Ok(fence)
    }

    fn put_watch(&mut self) {
        self.wire.out.extend_from_slice(&WATCH);
        self.wire.out.extend_from_slice(&READ_TOKEN);
    }

    /// Returns the reply to `WATCH`, and the token after it.
    async fn read_watch(&mut self) -> io::Result<(Bytes, Bytes)> {
        let (watched, token) = (self.wire.reply().await?, self.wire.reply().await?);
        if watched != resp::OK && !resp::is_error(&watched) {
            return Err(out_of_step());
        }
        self.is_watched = watched == resp::OK && self.has_token(&token);
        Ok((watched, token))
    }

    /// Sends the buffered commands, and a check of the server's role if one is due.
    async fn flush(&mut self) -> io::Result<bool> {
        let now = Instant::now();
        let checks_role = now - self.role_checked[0] >= RECHECK_INTERVAL;
        if checks_role {
            self.wire.put(&["INFO", "replication"]);
            self.role_checked = [now, self.role_checked[0]];
        }
        self.wire.flush().await?;
        Ok(checks_role)
    }

    async fn read_role(&mut self, checks_role: bool) -> io::Result<()> {
        if !checks_role {
            return Ok(());
        }
        let reply = self.wire.reply().await?;
        let Some(info) = resp::decode::<InfoDict>(&reply) else {
            return Err(io::Error::other(resp::error_text(&reply)));
        };
        let now = Identity::of(self.identity.run.clone(), &info).ok_or_else(replica)?;
        if now == self.identity {
            return Ok(());
        }
        if former_replid(&info).is_some() || self.role_checked[1].elapsed() >= MAX_CHECK_GAP {
            return Err(replica());
        }
        // The server has created or freed its replication backlog, as for a backup, and still has its data.
        self.identity = now;
        Ok(())
    }

    /// Buffers the pending commands, after the script if they need it loaded. Returns whether they do.
    fn put_commands(&mut self, jobs: &mut [Job], in_transaction: bool, is_loaded: bool) -> bool {
        let Ok(Fence { token, .. }) = self.fence.as_deref() else {
            return false;
        };
        // Outside a transaction, only the script can make a write depend on the fence.
        let is_wrapped = |command: &Command| command.writes() && !in_transaction;
        let is_scripted = |command: &mut Command| command.kind == Kind::Step || is_wrapped(command);
        let loads_script = !is_loaded && pending(jobs).any(|unit| unit.live().any(is_scripted));
        let out = &mut self.wire.out;
        if loads_script {
            out.extend_from_slice(&steps::LOAD);
        }
        for unit in pending(jobs) {
            unit.reloads = self.fence.as_ref().map_or(0, |fence| fence.reloads());
            let wrapper = (!in_transaction && unit.writes()).then(|| steps::Wrapper::of(unit));
            let has_own_transaction = !in_transaction && unit.needs_transaction();
            if has_own_transaction {
                // These are only reads, so the token at the batch's end validates them.
                resp::put_strings(out, &["UNWATCH"]);
                resp::put_strings(out, &["MULTI"]);
                self.is_watched = false;
            }
            for command in unit.live() {
                let (bytes, clock) = (&command.bytes, &self.target.clock);
                let bytes = match command.handling {
                    Handling::Cursor => &cursor::to_server(bytes, &self.identity.run),
                    Handling::WriteImages | Handling::Restore => {
                        &deadlines::to_server(bytes, command.handling, clock)
                    }
                    _ => bytes,
                };
                match wrapper.as_ref().filter(|_| is_wrapped(command)) {
                    Some(wrapper) => wrapper.put(out, bytes, self.protocol),
                    None => out.extend_from_slice(bytes),
                }
                if is_scripted(command) {
                    resp::put_string(out, offset_of(clock).to_string());
                    out.extend_from_slice(token);
                }
            }
            if has_own_transaction {
                resp::put_strings(out, &["EXEC"]);
            }
            unit.is_interleaved = !in_transaction;
            if unit.writes() {
                unit.outcome = Outcome::Unknown(String::new());
            }
        }
        loads_script
    }

    async fn read_replies(&mut self, jobs: &mut [Job]) -> io::Result<()> {
        for Job { units, lease } in jobs {
            for unit in sent(units) {
                if unit.is_interleaved && unit.needs_transaction() {
                    self.read_transaction_start(unit).await?;
                }
                for command in unit.live() {
                    let reply = match command.kind {
                        // Without its images, a write would leave the other servers outdated.
                        Kind::Step => Ok(self.wire.reply().await?),
                        _ if command.handling == Handling::Take => Ok(self.wire.reply().await?),
                        _ => self.wire.paid_reply(lease).await?,
                    };
                    let what = if command.writes() {
                        WRITE_REPLY
                    } else {
                        "reply"
                    };
                    command.reply = Some(match (reply, command.handling) {
                        (Ok(reply), Handling::Cursor) => {
                            cursor::to_client(reply, &self.identity.run)
                        }
                        (Ok(reply), handling @ (Handling::ReadImages | Handling::Take)) => {
                            Ok(deadlines::to_gateway(&reply, handling, &self.target.clock))
                        }
                        (reply, _) => reply.map_err(|limit| Failure::Limit(limit, what)),
                    });
                }
            }
        }
        Ok(())
    }

    /// Reads what precedes the results of a unit's own transaction. Rejects the unit if the server did.
    async fn read_transaction_start(&mut self, unit: &mut Unit) -> io::Result<()> {
        let (commands, mut refusal) = (unit.live().count(), None);
        for _ in 0..["UNWATCH", "MULTI"].len() + commands {
            let reply = self.wire.reply().await?;
            refusal = refusal.or(resp::is_error(&reply).then_some(reply));
        }
        match self.wire.executed().await? {
            Ok(count) if count == commands => {}
            Err(reply) if resp::error_code(&reply) == b"EXECABORT" => {
                unit.reject(&refusal.unwrap_or_else(|| cause_of_abort(reply)));
            }
            _ => return Err(out_of_step()),
        }
        Ok(())
    }

    /// Ends a batch that has run, with the server's replies to [`TRY_WRITE`] and [`READ_TOKEN`].
    fn conclude(
        &mut self,
        jobs: &mut [Job],
        tried: &[u8],
        token: &[u8],
        in_transaction: bool,
    ) -> io::Result<()> {
        if resp::error_code(tried) == b"READONLY" {
            return Err(replica());
        }
        if self.wire.has_input()
            || !(matches!(tried, b":0\r\n" | b":1\r\n") || resp::is_error(tried))
        {
            return Err(out_of_step());
        }
        let is_valid = self.has_token(token);
        self.is_watched &= is_valid;
        for unit in all_sent(jobs) {
            // The agent of a server that refuses writes cannot record a failover.
            let is_suspect = || {
                self.fence
                    .as_ref()
                    .is_ok_and(|fence| fence.shares(unit.slot))
            };
            unit.outcome = match (is_valid, unit.writes()) {
                (false, true) if in_transaction => Outcome::Unknown(FENCE_CHANGED.into()),
                (false, true) => interrupted(&mut unit.commands),
                (false, false) => Outcome::Pending,
                (true, false) if resp::is_error(tried) && is_suspect() => {
                    self.refuse(unit, &resp::error_text(tried))
                }
                (true, _) => Outcome::Done,
            };
        }
        Ok(())
    }

    /// A token never returns, so the fence was the same throughout if it is the same afterward.
    async fn run_in_sequence(&mut self, jobs: &mut [Job]) -> io::Result<()> {
        // Redis reads about 16 KiB and runs it without interruption. The script would take most of that,
        // and a new fence could then separate a write from its stamp even in a small batch.
        let stamps = pending(jobs).any(|unit| matches!(unit.access, Access::Stamp { .. }));
        if stamps {
            self.wire.out.extend_from_slice(&steps::LOAD);
            self.wire.flush().await?;
            self.wire.reply().await?;
        }
        let reports = self.target.put_reports(&mut self.wire, pending(jobs));
        let is_ending_import = ends_import(jobs);
        if is_ending_import {
            self.wire.out.extend_from_slice(&END_IMPORT);
        }
        let loads_script = self.put_commands(jobs, false, stamps);
        self.wire.out.extend_from_slice(&TRY_WRITE);
        self.wire.out.extend_from_slice(&READ_TOKEN);
        let checks_role = self.flush().await?;
        self.target.read_reports(&mut self.wire, reports).await?;
        for _ in 0..usize::from(is_ending_import) + usize::from(loads_script) {
            self.wire.reply().await?;
        }
        self.read_replies(jobs).await?;
        let (tried, token) = (self.wire.reply().await?, self.wire.reply().await?);
        self.read_role(checks_role).await?;
        self.conclude(jobs, &tried, &token, false)
    }

    /// Returns the server's error if it refuses all transactions. Counts a changed fence in `retries`.
    async fn run_in_transaction(
        &mut self,
        jobs: &mut [Job],
        retries: &mut usize,
    ) -> io::Result<Option<Bytes>> {
        let reports = self.target.put_reports(&mut self.wire, pending(jobs));
        self.wire.out.extend_from_slice(b"*1\r\n$5\r\nMULTI\r\n");
        self.wire.out.extend_from_slice(match ends_import(jobs) {
            true => &END_IMPORT,
            false => &TRY_WRITE,
        });
        let loads_script = self.put_commands(jobs, true, false);
        // Last, so that it also proves that each command got its own reply.
        self.wire.out.extend_from_slice(&READ_TOKEN);
        self.wire.out.extend_from_slice(b"*1\r\n$4\r\nEXEC\r\n");
        self.put_watch();
        let checks_role = self.flush().await?;

        self.target.read_reports(&mut self.wire, reports).await?;
        let begun = self.wire.reply().await?;
        if begun != resp::OK {
            return Err(io::Error::other(resp::error_text(&begun)));
        }
        let (mut refusal, mut rejections) = (None, Vec::new());
        for _ in 0..1 + usize::from(loads_script) {
            let queued = self.wire.reply().await?;
            refusal = refusal.or(resp::is_error(&queued).then_some(queued));
        }
        let mut commands = 0;
        for command in all_sent(jobs).flat_map(Unit::live) {
            let queued = self.wire.reply().await?;
            // A request's own bytes can fill the server for a moment. Steps and reads still run singly.
            if !command.writes() && resp::error_code(&queued) == b"OOM" {
                refusal.get_or_insert_with(|| queued.clone());
            }
            rejections.extend(resp::is_error(&queued).then_some((commands, queued)));
            commands += 1;
        }
        let queued = self.wire.reply().await?;
        refusal = refusal.or(resp::is_error(&queued).then_some(queued));
        let aborted = match self.wire.executed().await? {
            Ok(count) if count == commands + 2 + usize::from(loads_script) => {
                let tried = self.wire.reply().await?;
                if loads_script {
                    self.wire.reply().await?;
                }
                self.read_replies(jobs).await?;
                let token = self.wire.reply().await?;
                self.read_watch().await?;
                self.read_role(checks_role).await?;
                *retries += 1;
                return self.conclude(jobs, &tried, &token, true).map(|()| None);
            }
            Err(reply) if reply == self.protocol.null() || reply == b"*-1\r\n"[..] => None,
            Err(reply) if resp::error_code(&reply) == b"EXECABORT" => Some(reply),
            _ => return Err(io::Error::other("unexpected reply to EXEC")),
        };
        all_sent(jobs).for_each(|unit| unit.outcome = Outcome::Pending);
        self.read_watch().await?;
        self.read_role(checks_role).await?;
        if aborted.is_none() {
            *retries += 1;
        } else if refusal.is_none() && !rejections.is_empty() {
            reject(jobs, rejections);
            return Ok(None);
        }
        match refusal.or(aborted.map(cause_of_abort)) {
            Some(error) if resp::error_code(&error) == b"READONLY" => Err(replica()),
            refusal => Ok(refusal),
        }
    }
}

/// The error within `EXECABORT Transaction discarded because of: ERROR`.
pub(super) fn cause_of_abort(reply: Bytes) -> Bytes {
    let text = resp::error_text(&reply);
    (text.split_once(": ")).map_or(reply, |(_, cause)| resp::error(cause))
}

/// Takes the commands that the server did not queue out of the batch. Each error has its command's position.
fn reject(jobs: &mut [Job], errors: Vec<(usize, Bytes)>) {
    let (mut errors, mut position) = (errors.into_iter().peekable(), 0);
    for unit in pending(jobs) {
        let (is_atomic, mut fatal) = (unit.is_atomic, None);
        for command in unit.live() {
            if let Some((_, error)) = errors.next_if(|(at, _)| *at == position) {
                if is_atomic || command.kind == Kind::Step {
                    fatal.get_or_insert(error.clone());
                }
                command.reject(Ok(error));
            }
            position += 1;
        }
        if let Some(error) = fatal {
            unit.reject(&error);
        }
    }
}

/// Prepares a batch for a server that refuses transactions with `error`. At `maxmemory`, Redis 7.0 refuses
/// them whatever they hold, but still runs single commands that free memory.
fn refuse_writes(jobs: &mut [Job], error: &Bytes) {
    let code = resp::error_code(error);
    for unit in pending(jobs).filter(|unit| unit.writes()) {
        if unit.is_atomic {
            unit.reject(error);
        }
        for command in unit.live().filter(|command| command.kind != Kind::Read) {
            // Only a transaction can make an importer's write depend on its claim.
            if code != b"OOM" || command.kind == Kind::Script || command.import.is_some() {
                command.reject(Ok(error.clone()));
            }
        }
    }
}
