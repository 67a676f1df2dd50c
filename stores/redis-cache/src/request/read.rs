//! Reads the fence and the values in one transaction, and checks the fence here. The rules are those of
//! `lua/fence.lua`, which costs Redis several times the CPU.

use annulus_ring::Slot;
use redis::{FromRedisValue as _, cmd};

use super::{Refusal, Rejected, Stamped};
use crate::{
    fence::{FENCE_KEY, HEAD},
    session::Identity,
};

const DOING: &str = "get a key";

type Values = Vec<Option<Vec<u8>>>;

/// The fence's `head` field.
struct Head<'a> {
    run: &'a str,
    replid: &'a str,
    addressee: String,
    generation: u64,
    epoch: u64,
    down: bool,
    converting: bool,
}

impl<'a> Head<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let words = Vec::from_iter(text.split(' '));
        let [run, replid, _, _, _, generation, epoch, down, converting] = words[..] else {
            return None;
        };
        Some(Self {
            run,
            replid,
            addressee: words[2..5].join(" "),
            generation: generation.parse().ok()?,
            epoch: epoch.parse().ok()?,
            down: down == "1",
            converting: converting == "1",
        })
    }
}

impl Stamped<'_> {
    /// Reads `keys`. `down` is whether the snapshot marks this server's node as down.
    pub(crate) fn get(self, keys: &[&[u8]], down: bool) -> Result<Values, Rejected> {
        if !self.server.has_fallen_back() {
            if let Some(values) = self.get_by_transaction(keys, down)? {
                return Ok(values);
            }
            self.server.fall_back();
        }
        self.get_by_script(keys, down)
    }

    pub(crate) fn get_by_script(self, keys: &[&[u8]], down: bool) -> Result<Values, Rejected> {
        self.run(DOING, "get", keys, down)
    }

    /// `None` if the server refuses the transaction, or its fence has no `head`.
    pub(crate) fn get_by_transaction(
        self,
        keys: &[&[u8]],
        down: bool,
    ) -> Result<Option<Values>, Rejected> {
        let slots = Vec::from_iter(keys.iter().map(|key| self.lookup.slot(key).0));
        let transaction = |_: &Identity| {
            vec![
                cmd("MULTI"),
                // This deletion changes nothing, but fails on a replica.
                cmd("HDEL").arg((FENCE_KEY, "")).take(),
                cmd("HMGET").arg((FENCE_KEY, HEAD, &slots)).take(),
                cmd("MGET").arg(keys).take(),
                cmd("EXEC"),
            ]
        };
        let report = self.count_lookup(slots.iter().copied().map(Slot));
        let replies = self.server.with_session(DOING, |session| {
            session.attach(report.as_deref());
            session.identified(&transaction)
        })?;
        let (identity, mut replies) = replies.ok_or_else(|| self.reject(Refusal::Unfenced))?;
        let executed = replies.pop().and_then(|reply| {
            <(i64, Vec<Option<String>>, Values)>::from_redis_value(reply.extract_error().ok()?).ok()
        });
        let Some((_, fields, values)) = executed else {
            return Ok(None);
        };
        let Some(head) = fields.first().and_then(|head| Head::parse(head.as_ref()?)) else {
            return Ok(None);
        };
        self.admit(self.check(&identity, &head, &fields[1..], down))?;
        Ok(Some(values))
    }

    fn check(
        self,
        identity: &Identity,
        head: &Head<'_>,
        slots: &[Option<String>],
        down: bool,
    ) -> Result<(), Refusal> {
        let snapshot = self.lookup.snapshot();
        let (generation, epoch) = (snapshot.generation.0, snapshot.epoch.0);
        let is_foreign = self
            .addressee()
            .is_some_and(|addressee| addressee != head.addressee);
        if is_foreign || head.run != identity.run || head.replid != identity.replid {
            return Err(Refusal::Unfenced);
        }
        if generation < head.generation {
            return Err(Refusal::Stale);
        }
        if generation > head.generation || head.converting {
            return Err(Refusal::Unready);
        }
        // Writers skip a replica that is down, and its agent may not know that yet.
        let suspect = epoch > head.epoch && (head.down || down);
        slots.iter().try_for_each(|slot| {
            let open = slot.as_ref().and_then(|slot| {
                let (floor, shared) = slot.split_once(' ')?;
                Some((floor.parse::<u64>().ok()?, shared == "1"))
            });
            match open {
                None if epoch < head.epoch => Err(Refusal::Stale),
                None => Err(Refusal::Unready),
                Some((floor, _)) if epoch < floor => Err(Refusal::Stale),
                Some((_, true)) if suspect => Err(Refusal::Unready),
                Some(_) => Ok(()),
            }
        })
    }
}
