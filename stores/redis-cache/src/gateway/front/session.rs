//! One client's state, and what each of its requests does.

use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use super::{Shared, info, local, request::Request, round::Round};
use crate::gateway::{
    budget::{FREE_BYTES, Lease, Limit},
    failure::Failure,
    flight::Op,
    frames::{Frames, Malformed, Next},
    rename::crosses_slots,
    resp::{self, OK, Protocol, quoted},
    ring::{Caller, Ring},
};

/// The first and the largest number of requests in a round.
const WINDOW: (usize, usize) = (16, 64);
/// The window shrinks so that a round's replies take about this much.
const ROUND_BYTES: usize = 4 << 20;
/// What a queued command costs besides its bytes.
const COMMAND_BYTES: usize = 256;
/// The largest request before `AUTH`.
const UNAUTHENTICATED_BYTES: usize = 16 << 10;

struct Transaction {
    round: Round,
    lease: Lease,
    has_failed: bool,
}

pub(super) struct Session {
    pub shared: Rc<Shared>,
    pub id: u64,
    pub name: Vec<u8>,
    pub protocol: Protocol,
    pub ring: Rc<Ring>,
    pub is_authenticated: bool,
    /// The ID of the import that uses the connection, from `ANNULUS.IMPORT`.
    pub import: Option<u64>,
    pub input: Frames,
    pub output: BytesMut,
    /// Whether the connection ends once the output is sent.
    pub is_closing: bool,
    /// Pays for the incomplete request, and for the round's.
    pub lease: Lease,
    round: Round,
    window: usize,
    transaction: Option<Transaction>,
}

/// Whether a command changes the session or covers the ring, so that earlier ones must finish first.
fn is_barrier(name: &[u8]) -> bool {
    matches!(
        name,
        b"exec"
            | b"hello"
            | b"auth"
            | b"select"
            | b"reset"
            | b"quit"
            | b"command"
            | b"scan"
            | b"keys"
            | b"dbsize"
            | b"flushdb"
            | b"flushall"
            | b"annulus.claim"
    )
}

impl Session {
    pub(super) fn new(shared: Rc<Shared>, id: u64) -> Self {
        Self {
            id,
            name: Vec::new(),
            protocol: Protocol::Resp2,
            ring: shared.databases[&0].clone(),
            is_authenticated: shared.passwords.is_none(),
            import: None,
            input: Frames::of_requests(),
            output: BytesMut::new(),
            is_closing: false,
            lease: Lease::new(shared.context.budget.clone()),
            round: Round::default(),
            window: WINDOW.0,
            transaction: None,
            shared,
        }
    }

    /// Answers the next round of the requests that have arrived. Returns whether more may be waiting.
    pub(super) async fn advance(&mut self) -> bool {
        let (mut held, mut has_more) = (0, true);
        let max_held = if self.lease.is_short() {
            FREE_BYTES / 2
        } else {
            ROUND_BYTES
        };
        while self.round.len() < self.window && held < max_held && !self.is_closing {
            let (lease, is_authenticated) = (&mut self.lease, self.is_authenticated);
            let next =
                self.input.next(
                    |size| match is_authenticated || size <= UNAUTHENTICATED_BYTES {
                        true => lease.fit(held, size),
                        false => Err(Limit::Size(UNAUTHENTICATED_BYTES)),
                    },
                );
            let request = match next {
                Ok(Next::Message(message)) => Request::parse(message),
                Ok(Next::Refused(limit)) => {
                    self.lease.set(held);
                    self.refuse(Failure::Limit(limit, "request"));
                    continue;
                }
                Ok(Next::Pending) => {
                    has_more = false;
                    break;
                }
                Err(malformed) => Err(malformed),
            };
            match request {
                Ok(Some(request)) => {
                    // The parts of a request with many keys take more than its bytes.
                    let parts = request.args.len() * size_of::<Bytes>();
                    if parts > FREE_BYTES
                        && let Err(limit) = self.lease.grow_to(self.lease.bytes() + 2 * parts)
                    {
                        self.refuse(Failure::Limit(limit, "request"));
                        continue;
                    }
                    held += request.bytes.len();
                    held += self.dispatch(request).await;
                }
                Ok(None) => {}
                Err(Malformed(what)) => {
                    self.refuse(Failure::Refused(format!("ERR Protocol error: {what}")));
                    self.is_closing = true;
                }
            }
        }
        let incomplete = if has_more {
            0
        } else {
            self.lease.bytes().saturating_sub(held)
        };
        self.finish_round().await;
        self.lease.set(incomplete);
        has_more && !self.is_closing
    }

    async fn finish_round(&mut self) {
        let count = self.round.len();
        if !self.round.ops.is_empty() {
            let caller = Caller {
                protocol: self.protocol,
                lease: &self.lease,
            };
            self.ring.count_keys(self.round.keys());
            let size = self.ring.serve(&mut self.round.ops, false, caller).await;
            let fitting = count * ROUND_BYTES / size.max(1);
            let is_refused = |op: &Op| matches!(op.command.reply, Some(Err(Failure::Limit(..))));
            let fitting = if self.round.ops.iter().any(is_refused) {
                1
            } else {
                fitting
            };
            self.window = fitting.min(self.window.max(4 * count)).clamp(1, WINDOW.1);
        }
        self.round
            .reply(&mut self.output, &self.shared.context.metrics);
        if count > WINDOW.0 || self.round.ops.capacity() > WINDOW.0 {
            self.round = Round::default();
        }
    }

    fn refuse(&mut self, failure: Failure) {
        if let Some(transaction) = &mut self.transaction {
            // Frees the memory, since nothing of it will run.
            (transaction.has_failed, transaction.round) = (true, Round::default());
            transaction.lease.set(0);
        }
        self.round.answer(Err(failure));
    }

    /// Returns the memory that the request takes besides its own bytes.
    async fn dispatch(&mut self, request: Request) -> usize {
        self.shared.context.metrics.commands.inc();
        let mut name = SmallVec::<u8, 32>::from(&request.args[0][..request.args[0].len().min(64)]);
        name.make_ascii_lowercase();
        if !self.is_authenticated && !matches!(&name[..], b"auth" | b"hello" | b"quit" | b"reset") {
            self.refuse(Failure::refused("NOAUTH Authentication required."));
            return 0;
        }
        let mut ready = Ok(());
        if !self.shared.is_ready() && name[..] != *b"ping" {
            ready = Box::pin(self.shared.become_ready(&self.ring, &self.lease)).await;
        }
        if self.splits_rename(&name, &request.args) || is_barrier(&name) {
            Box::pin(async {
                self.finish_round().await;
                match self.run_alone(&name, &request).await {
                    Ok(reply) => self.round.answer(Ok(reply)),
                    Err(failure) => self.refuse(failure),
                }
            })
            .await;
            // The reply may be large, so the round ends here.
            return ROUND_BYTES;
        }
        let added = match (&name[..], request.args.len(), &self.transaction) {
            (b"multi", 1, None) => {
                let (round, lease) = (Round::default(), self.lease.sibling());
                self.transaction = Some(Transaction {
                    round,
                    lease,
                    has_failed: false,
                });
                self.round.answer(Ok(OK));
                Ok(0)
            }
            (b"multi", 1, Some(_)) => {
                (self.round).answer(Err(Failure::refused("ERR MULTI calls can not be nested")));
                Ok(0)
            }
            (b"discard", 1, _) => {
                let discarded = self.transaction.take().map(|_| OK);
                (self.round)
                    .answer(discarded.ok_or_else(|| Failure::refused("ERR DISCARD without MULTI")));
                Ok(0)
            }
            (b"info", ..) => {
                Box::pin(info::prepare(&self.shared, &request.args[1..])).await;
                self.enqueue(&name, request, ready)
            }
            _ => self.enqueue(&name, request, ready),
        };
        added.unwrap_or_else(|failure| {
            self.refuse(failure);
            0
        })
    }

    /// Whether the request is a `RENAME` that the gateway could run only in steps.
    fn splits_rename(&self, name: &[u8], args: &[Bytes]) -> bool {
        matches!((name, args), (b"rename", [_, from, to]) if crosses_slots(&self.ring, from, to))
            && self.transaction.is_none()
    }

    /// Adds a request to the round, or to the open transaction.
    fn enqueue(
        &mut self,
        name: &[u8],
        request: Request,
        ready: Result<(), Failure>,
    ) -> Result<usize, Failure> {
        let (local, size) = (
            local::answer(self, name, &request.args[1..]),
            request.bytes.len(),
        );
        let round = self
            .transaction
            .as_mut()
            .map_or(&mut self.round, |transaction| &mut transaction.round);
        let before = round.ops.len();
        let mut added = match local {
            Some(reply) => {
                let reply = reply?;
                round.answer(Ok(reply.clone()));
                reply.len()
            }
            None => {
                ready?;
                let (table, view) = (self.shared.context.table.borrow(), self.ring.view()?);
                let (spec, mut scripts) = (
                    table.find(name, &request.args)?,
                    self.shared.scripts.borrow_mut(),
                );
                let words = request.args.len();
                round.add(request, spec, (&view.lookup, self.protocol), &mut scripts)?
                    + words * size_of::<Bytes>()
            }
        };
        for op in &mut round.ops[before..] {
            op.command.import = self.import;
        }
        added += COMMAND_BYTES * (round.ops.len() - before).max(1);
        let Some(Transaction { lease, .. }) = &mut self.transaction else {
            return Ok(added);
        };
        (lease.grow_to(lease.bytes() + added + size))
            .map_err(|limit| Failure::Limit(limit, "request"))?;
        self.round.answer(Ok(Bytes::from_static(b"+QUEUED\r\n")));
        Ok(0)
    }

    async fn run_alone(&mut self, name: &[u8], request: &Request) -> Result<Bytes, Failure> {
        let (args, shown) = (&request.args[1..], quoted(name).to_string());
        let caller = Caller {
            protocol: self.protocol,
            lease: &self.lease,
        };
        let is_mode = |word: &Bytes| {
            word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async")
        };
        match (name, args) {
            (b"exec", []) => self.execute().await,
            (b"quit", _) => {
                self.is_closing = true;
                Ok(OK)
            }
            (b"reset", []) => {
                (self.transaction, self.protocol) = (None, Protocol::Resp2);
                self.ring = self.shared.databases[&0].clone();
                (self.name, self.is_authenticated) = (Vec::new(), self.shared.passwords.is_none());
                Ok(Bytes::from_static(b"+RESET\r\n"))
            }
            (b"hello" | b"auth" | b"select", _) if self.transaction.is_some() => {
                Err(Failure::unsupported(
                    &shown,
                    "it changes the connection, so it cannot be in a transaction",
                ))
            }
            (b"exec" | b"reset", _) => Err(Failure::arity(&shown)),
            _ if self.transaction.is_some() => Err(Failure::unsupported(
                &shown,
                "it covers the whole ring, so it cannot be in a transaction",
            )),
            (b"hello", _) => local::hello(self, args),
            (b"auth", _) => local::authenticate(self, args),
            (b"select", _) => {
                local::select(self, args)?;
                self.shared.await_snapshot(&self.ring).await;
                Ok(OK)
            }
            (b"command", _) => self.ring.ask_any(&request.bytes, caller).await,
            (b"rename", _) if self.ring.is_rename_strict => {
                Err(Failure::not_atomic("rename", "--strict-rename"))
            }
            (b"rename", [from, to]) => {
                self.ring.count_keys([from, to]);
                // Otherwise every `EXEC` would allocate its state.
                Box::pin(self.ring.rename(from, to, caller)).await
            }
            (b"scan", [_, ..]) => self.ring.scan(args, caller).await,
            (b"keys", [pattern]) => self.ring.keys(pattern, caller).await,
            (b"annulus.claim", [id]) => {
                let id = resp::number(id).ok_or_else(Failure::not_an_integer)?;
                self.ring.set_claim(Some(id), caller).await.map(|()| OK)
            }
            (b"dbsize", []) => self.ring.size(caller).await,
            (b"flushdb" | b"flushall", _) if args.len() > 1 || !args.iter().all(is_mode) => {
                Err(Failure::syntax())
            }
            (b"flushdb", _) => self.ring.flush(caller).await,
            (b"flushall", _) => {
                let mut result = Ok(OK);
                for ring in &self.shared.rings {
                    let flushed = ring.flush(caller).await;
                    result = if flushed == Ok(OK) { result } else { flushed };
                }
                result
            }
            _ => Err(Failure::arity(&shown)),
        }
    }

    async fn execute(&mut self) -> Result<Bytes, Failure> {
        let transaction = self.transaction.take();
        let Transaction {
            mut round,
            lease,
            has_failed,
        } = transaction.ok_or_else(|| Failure::refused("ERR EXEC without MULTI"))?;
        let abort = |cause: &str| {
            Failure::Refused(format!("EXECABORT Transaction discarded because of{cause}"))
        };
        if has_failed {
            return Err(abort(" previous errors."));
        }
        let caller = Caller {
            protocol: self.protocol,
            lease: &lease,
        };
        self.ring.count_keys(round.keys());
        self.ring.serve(&mut round.ops, true, caller).await;
        // If nothing ran, the client gets one error, as from Redis.
        let failed = round.ops.iter().all(|op| op.command.is_rejected).then(|| {
            round
                .ops
                .iter()
                .find_map(|op| match op.command.reply.clone()? {
                    Ok(reply) => resp::is_error(&reply)
                        .then(|| abort(&format!(": {}", resp::error_text(&reply)))),
                    Err(failure) => Some(failure),
                })
        });
        if let Some(failure) = failed.flatten() {
            return Err(failure);
        }
        let mut reply = BytesMut::from(&resp::array(round.len())[..]);
        round.reply(&mut reply, &self.shared.context.metrics);
        Ok(reply.freeze())
    }
}
