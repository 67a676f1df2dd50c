//! Commands that run together: how each is split by slot, and how its reply is put together again.

use std::collections::BTreeMap;

use annulus_ring::Lookup;
use bytes::{Bytes, BytesMut};

use super::request::Request;
use crate::{
    gateway::{
        backend::{Command, Handling, Kind},
        commands::{Keys, Spec},
        failure::Failure,
        flight::Op,
        frames,
        metrics::Metrics,
        resp::{self, Protocol},
        scripts::Scripts,
        symfony, wrapper,
    },
    server::RESERVED_PREFIX,
};

/// How one request gets its reply. Each takes the next commands of its round.
#[derive(Debug)]
enum Answer {
    Local(Result<Bytes, Failure>),
    Single,
    Sum(usize),
    AllOk(usize),
    /// For each command, the positions of its values.
    Values(Vec<Vec<usize>>),
}

#[derive(Debug, Default)]
pub(super) struct Round {
    pub ops: Vec<Op>,
    answers: Vec<Answer>,
}

fn miss(name: &str, keys: usize, protocol: Protocol) -> Option<Bytes> {
    Some(match name {
        "get" | "hget" => protocol.null(),
        "mget" => [resp::array(keys), protocol.null().repeat(keys)]
            .concat()
            .into(),
        "exists" => Bytes::from_static(b":0\r\n"),
        "hgetall" => protocol.map(0).into(),
        _ => return None,
    })
}

impl Round {
    /// The number of requests.
    pub(super) fn len(&self) -> usize {
        self.answers.len()
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.ops.iter().flat_map(|op| &op.keys)
    }

    pub(super) fn answer(&mut self, reply: Result<Bytes, Failure>) {
        self.answers.push(Answer::Local(reply));
    }

    /// Adds a request that servers must answer. Returns the size of a script that it does not include.
    pub(super) fn add(
        &mut self,
        Request {
            mut bytes,
            mut args,
        }: Request,
        spec: &Spec,
        (lookup, protocol): (&Lookup, Protocol),
        scripts: &mut Scripts,
    ) -> Result<usize, Failure> {
        let (name, keys) = (&spec.name[..], spec.keys(&args)?);
        if keys.iter().any(|key| key.starts_with(RESERVED_PREFIX)) {
            return Err(Failure::refused(
                "ERR keys that start with 'annulus:' are reserved",
            ));
        }
        if keys.len() > 1 {
            let slot = lookup.slot(&keys[0]);
            if keys.iter().any(|key| lookup.slot(key) != slot) {
                return self.split(&args, spec, lookup, protocol).map(|()| 0);
            }
        }
        let (mut added, mut digest) = (0, None);
        // A server checks the number of keys before it looks for the script.
        let has_keys =
            || resp::number(&args[2]).is_some_and(|count: usize| count <= args.len() - 3);
        if let Some(suffix) = name.strip_prefix("evalsha").filter(|_| has_keys()) {
            let Some(body) = scripts.get(&args[1]) else {
                // This error does not abort a transaction.
                self.answer(Err(Failure::refused(
                    "NOSCRIPT No matching script. Please use EVAL.",
                )));
                return Ok(0);
            };
            digest = Some(std::mem::replace(&mut args[1], body.clone()));
            args[0] = format!("eval{suffix}").into();
        } else if matches!(name, "eval" | "eval_ro") {
            digest = Some(Bytes::copy_from_slice(&scripts.load(&args[1])));
        }
        if let Some(digest) = digest {
            if scripts.is_strict
                && let Some(body) = symfony::substitute(&args[1])
            {
                args[1] = body;
            }
            let has_tags = lookup.snapshot().layout.hash_tags();
            let wrapped = wrapper::wrap(&args[1], &args[3..], &digest, scripts.is_strict, has_tags);
            // The server gets another script than the request holds.
            if wrapped.is_some() || name.starts_with("evalsha") {
                args[1] = wrapped.unwrap_or_else(|| args[1].clone());
                (bytes, added) = (resp::strings(&args), args[1].len());
            }
        }
        self.push(bytes, keys, spec, protocol);
        self.answers.push(Answer::Single);
        Ok(added)
    }

    fn push(&mut self, bytes: Bytes, keys: Keys, spec: &Spec, protocol: Protocol) {
        let kind = match spec.writes {
            true if spec.name.starts_with("eval") => Kind::Script,
            true => Kind::Write,
            false => Kind::Read,
        };
        let mut command = Command::new(bytes, kind);
        if matches!(&spec.name[..], "sscan" | "hscan" | "zscan") {
            command.handling = Handling::Cursor;
        }
        self.ops.push(Op {
            command,
            miss: miss(&spec.name, keys.len(), protocol),
            keys,
        });
    }

    fn split(
        &mut self,
        args: &[Bytes],
        spec: &Spec,
        lookup: &Lookup,
        protocol: Protocol,
    ) -> Result<(), Failure> {
        let width = match &spec.name[..] {
            "mget" | "del" | "unlink" | "exists" | "touch" => 1,
            "mset" if args.len() % 2 == 1 => 2,
            "mset" => {
                // Redis finds this only when it runs the command, so a transaction goes on.
                self.answer(Err(Failure::arity("mset")));
                return Ok(());
            }
            name => return Err(Failure::cross_slot(name)),
        };
        let items = Vec::from_iter(args[1..].chunks(width));
        let mut slots = BTreeMap::<_, Vec<usize>>::new();
        for (at, item) in items.iter().enumerate() {
            slots.entry(lookup.slot(&item[0])).or_default().push(at);
        }
        for positions in slots.values() {
            let words = positions.iter().flat_map(|at| items[*at]);
            let bytes = resp::strings(&Vec::from_iter(args[..1].iter().chain(words)));
            let keys = positions.iter().map(|at| items[*at][0].clone()).collect();
            self.push(bytes, keys, spec, protocol);
        }
        self.answers.push(match &spec.name[..] {
            "mget" => Answer::Values(slots.into_values().collect()),
            "mset" => Answer::AllOk(slots.len()),
            _ => Answer::Sum(slots.len()),
        });
        Ok(())
    }

    /// Appends the replies, once every command has one, and empties the round.
    pub(super) fn reply(&mut self, out: &mut BytesMut, metrics: &Metrics) {
        let count = |kind| metrics.errors.get_or_create(&[("kind", kind)]).inc();
        let mut replies = self.ops.drain(..).map(|Op { command, .. }| {
            let reply = command.reply.expect("the round has run");
            if command.is_rejected && reply.as_ref().is_ok_and(|bytes| !resp::is_error(bytes)) {
                count("miss");
            }
            (reply, !command.is_rejected && command.kind != Kind::Read)
        });
        for answer in self.answers.drain(..) {
            let mut parts = |count| all_parts(replies.by_ref().take(count));
            let reply = match answer {
                Answer::Local(reply) => reply,
                Answer::Single => replies.next().expect("one command per answer").0,
                Answer::AllOk(count) => parts(count).map_or_else(|error| error, |_| Ok(resp::OK)),
                Answer::Sum(count) => parts(count).map_or_else(
                    |error| error,
                    |parts| {
                        let value = |part: &Bytes| resp::number::<u64>(part[1..].trim_ascii_end());
                        Ok(resp::integer(parts.iter().filter_map(value).sum::<u64>()))
                    },
                ),
                Answer::Values(positions) => parts(positions.len())
                    .map_or_else(|error| error, |parts| interleave(&parts, &positions)),
            };
            match reply {
                Ok(reply) => out.extend_from_slice(&reply),
                Err(failure) => {
                    count(failure.kind());
                    out.extend_from_slice(&failure.encode());
                }
            }
        }
    }
}

/// The replies to all parts of a request, or the error for the whole. Each reply comes with whether its
/// part may have written.
fn all_parts(
    parts: impl Iterator<Item = (Result<Bytes, Failure>, bool)>,
) -> Result<Vec<Bytes>, Result<Bytes, Failure>> {
    let (mut replies, mut error, mut has_written) = (Vec::new(), None, false);
    for (reply, writes) in parts {
        has_written |= writes;
        match reply {
            Ok(reply) if !resp::is_error(&reply) => replies.push(reply),
            failed => error = error.or(Some(failed)),
        }
    }
    match error {
        None => Ok(replies),
        Some(Err(Failure::Unavailable(why))) if has_written => Err(Err(Failure::Unknown(format!(
            "it failed for some of its keys: {why}"
        )))),
        Some(error) => Err(error),
    }
}

fn interleave(parts: &[Bytes], positions: &[Vec<usize>]) -> Result<Bytes, Failure> {
    let mut values = vec![Bytes::new(); positions.iter().map(Vec::len).sum()];
    for (part, positions) in parts.iter().zip(positions) {
        let found = frames::elements(part).filter(|found| found.len() == positions.len());
        let found = found.ok_or_else(|| Failure::Unavailable("unexpected reply to MGET".into()))?;
        for (at, value) in positions.iter().zip(found) {
            values[*at] = value;
        }
    }
    let mut reply = resp::array(values.len());
    values
        .iter()
        .for_each(|value| reply.extend_from_slice(value));
    Ok(reply.into())
}
