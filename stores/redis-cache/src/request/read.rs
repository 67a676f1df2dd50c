//! Reads the fence and the values in one transaction, and checks the fence here, because
//! `lua/fence.lua` costs Redis several times the CPU.

use annulus_ring::Slot;
use redis::{FromRedisValue as _, cmd};

use super::{Rejected, Stamped};
use crate::{
    fence::{FENCE_KEY, HEAD, Head, Open, Refusal},
    session::Identity,
};

const DOING: &str = "get a key";

type Values = Vec<Option<Vec<u8>>>;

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
        head: &Head,
        slots: &[Option<String>],
        down: bool,
    ) -> Result<(), Refusal> {
        if !head.belongs_to(identity, self.addressee().as_deref()) {
            return Err(Refusal::Unfenced);
        }
        head.check(self.lookup.snapshot())?;
        slots.iter().try_for_each(|slot| {
            let open = slot.as_deref().and_then(Open::parse);
            head.check_slot(open, self.lookup.epoch().0, down).map(drop)
        })
    }
}
