//! Gateways and helpers that write the same keys while a slot with rf 1 moves.

use super::{scripted::script, *};
use crate::{gateway::failure::Failure, request::Write};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Set,
    Delete,
    Add,
    Touch,
}

/// A helper's call, which starts again whenever a server refuses it.
pub(super) struct HelperCall {
    key: String,
    operation: Operation,
    /// The value of a `set` or an `add`.
    began: usize,
    is_granted: bool,
    /// Once the owner has the write: the ring, the value and the version for the other server.
    pending: Option<(usize, String, String)>,
}

impl HelperCall {
    fn new(key: &str, operation: Operation, began: usize) -> Self {
        Self {
            key: key.to_owned(),
            operation,
            began,
            is_granted: false,
            pending: None,
        }
    }
}

impl World {
    /// Sends the call's next request, with the ring `held` if that starts an attempt. Returns whether the
    /// call has written its key, once it has ended.
    fn advance_helper(&self, call: &mut HelperCall, held: usize) -> Option<bool> {
        if let Some((held, value, version)) = call.pending.take() {
            let ring = &self.rings[held];
            let other = &self.nodes[1 - index(ring.owner())];
            let result = other.write(ring, &call.key, &value, &version);
            return result.ok().map(|_| true);
        }
        let (ring, text) = (&self.rings[held], call.began.to_string());
        let (value, ttl_ms, granted) = (text.as_bytes(), 0, call.is_granted);
        let write = match call.operation {
            Operation::Set => Write::Set { value, ttl_ms },
            Operation::Delete => Write::Delete,
            Operation::Add => Write::Add {
                value,
                ttl_ms,
                granted,
            },
            Operation::Touch => Write::Touch { ttl_ms },
        };
        let is_alone = ring.lookup.sets(Slot(0)).write_set().len() == 1;
        let order = if is_alone { "only" } else { "first" };
        let owner = &self.nodes[index(ring.owner())];
        // A healthy agent catches up before the owner stops waiting for it.
        let _: u8 = owner.redis.query("HDEL annulus:fence awaited");
        let written = owner.send_once(ring, &call.key, write, order).ok()?;
        if written.version.is_empty() || is_alone {
            return Some(!written.version.is_empty());
        }
        let value = match call.operation {
            Operation::Set | Operation::Add => text,
            Operation::Delete => String::new(),
            Operation::Touch => String::from_utf8(written.value).unwrap(),
        };
        (call.is_granted, call.pending) = (true, Some((held, value, written.version)));
        None
    }

    /// Advances one of the scheduler's helpers.
    pub(super) fn step_helper(&mut self, helper: &mut Option<HelperCall>) {
        use Operation::*;
        let call = helper.get_or_insert_with(|| {
            let key = format!("value{}", self.random.usize(..2));
            let operation = [Set, Set, Set, Delete, Add, Touch, Touch][self.random.usize(..7)];
            if operation == Delete {
                self.history.begin_deletion(&key, self.tick);
            }
            HelperCall::new(&key, operation, self.tick)
        });
        let held = self.newest().saturating_sub(self.random.usize(..2));
        if let Some(has_written) = self.advance_helper(call, held) {
            if has_written && call.operation != Touch {
                self.history.acknowledge(&call.key, call.began, self.tick);
                self.note("helper's write");
            }
            *helper = None;
        }
        self.assert_no_drops();
    }

    #[track_caller]
    pub(super) fn assert_no_drops(&self) {
        for node in &self.nodes {
            let has_dropped: bool = node.redis.query("HEXISTS annulus:fence dropped");
            assert!(!has_dropped, "tick {}: a server dropped a key", self.tick);
        }
    }

    /// Runs a helper's write of the key `k` on the owner only.
    fn stall_helper(&self, operation: Operation, value: usize) -> HelperCall {
        let mut call = HelperCall::new("k", operation, value);
        assert_eq!(self.advance_helper(&mut call, self.newest()), None);
        call
    }

    fn finish_helper(&self, mut call: HelperCall) {
        let mut attempts = (0..3).map(|_| self.advance_helper(&mut call, self.newest()));
        assert_eq!(attempts.find_map(|outcome| outcome), Some(true));
    }

    fn help_with(&self, operation: Operation, value: usize) {
        self.finish_helper(HelperCall::new("k", operation, value));
    }

    /// Requires that both servers have this value of the key `k`, and have dropped nothing.
    #[track_caller]
    fn assert_value(&self, expected: Option<&str>) {
        for node in &self.nodes {
            let found: Option<String> = node.redis.query("GET k");
            assert_eq!(found.as_deref(), expected);
        }
        self.assert_no_drops();
    }

    /// Makes a node's next versions higher than the other's, as a clock that is ahead does.
    fn advance_clock(&self, node: usize) {
        scripted::advance_versions(&self.nodes[node]);
    }
}

fn sweep_mixed(replays: bool) {
    let mode = Mode {
        mixes_writers: true,
        replays,
        ..Mode::default()
    };
    let expected = [("epoch", 20), ("hit", 100), ("helper's write", 100)];
    sweep(1, 20_000, mode, &expected);
}

#[test]
#[ignore = "long(redis): needs redis-server"]
fn no_move_drops_a_key_that_gateways_and_helpers_write() {
    sweep_mixed(false);
}

#[test]
#[ignore = "long(redis): needs redis-server"]
fn no_move_with_replays_drops_a_key_that_gateways_and_helpers_write() {
    sweep_mixed(true);
}

#[test]
#[ignore = "needs redis-server"]
fn the_later_of_a_gateways_and_a_helpers_write_wins_in_a_move_a_soak_and_a_rollback() {
    script(1, async |mut world| {
        for step in [Step::Copying, Step::Switched, Step::FlippingBack] {
            match step {
                Step::FlippingBack => world.roll_back(),
                _ => world.move_to(Some(step)),
            }
            for (operation, expected) in [
                (Operation::Set, Some("2")),
                (Operation::Touch, Some("1")),
                (Operation::Delete, None),
            ] {
                let late = world.write(&["SET", "k", "1"], &["k".into()]).await;
                world.help_with(operation, 2);
                world.finish_write(late).await.unwrap();
                world.assert_value(expected);
            }
            for operation in [Operation::Add, Operation::Touch, Operation::Delete] {
                let late = world.stall_helper(operation, 3);
                let call = world.write(&["SET", "k", "4"], &["k".into()]).await;
                world.finish_write(call).await.unwrap();
                world.finish_helper(late);
                world.assert_value(Some("4"));
            }
        }
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_helpers_write_just_before_the_slot_is_shared_leaves_its_key_ordered() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Prepared));
        world.help_with(Operation::Set, 1);
        world.move_to(Some(Step::Writing));
        let late = world.stall("SET k 2").await;
        world.send("SET k 3").await;
        world.finish_write(late).await.unwrap();
        world.assert_value(Some("3"));
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_replay_starts_from_a_helpers_value_or_not_at_all() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        world.send("SET k 1").await;
        // The values have equal lengths, so only the versions tell them apart.
        let late = world.stall_helper(Operation::Set, 2);
        world.send("APPEND k a").await;
        world.finish_helper(late);
        world.assert_value(Some("2a"));

        let late = world.stall("APPEND k b").await;
        world.help_with(Operation::Set, 33);
        world.finish_write(late).await.unwrap();
        world.assert_value(Some("33"));

        // This write's image is fetched after the helper's write, and so has the helper's version.
        let mut early = world.pipeline("EXPIRE k 1000");
        early.flight.max_image_bytes = 1;
        world.drive(&mut early, Some(Access::Store)).await;
        let late = world.stall_helper(Operation::Set, 4);
        world.finish_write(early).await.unwrap();
        world.finish_helper(late);
        world.assert_value(Some("4"));
        world.take_dumps();
        world.send("APPEND k d").await;
        world.assert_value(Some("4d"));
        assert_eq!(world.take_dumps(), 0);
    });
}

#[test]
#[ignore = "needs redis-server"]
fn writes_after_a_helpers_on_the_new_owner_outrank_the_former_owners_clock() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        world.advance_clock(0);
        drop(world.stall("SET k 1").await);
        world.move_to(Some(Step::Switched));
        let late = world.stall_helper(Operation::Set, 2);
        world.send("APPEND k a").await;
        world.assert_value(Some("2a"));
        world.finish_helper(late);
        world.send("APPEND k b").await;
        world.assert_value(Some("2ab"));
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_that_a_touch_on_the_new_owner_has_undone_is_not_acknowledged() {
    for rolls_back in [false, true] {
        script(1, async |mut world| {
            world.move_to(Some(Step::Joint));
            world.send("SET k 1").await;
            let late = world.stall("SET k 2").await;
            world.move_to(Some(Step::Switched));
            world.help_with(Operation::Touch, 0);
            world.send("APPEND k a").await;
            if rolls_back {
                world.roll_back();
            }
            let reply = world.finish_write(late).await;
            assert!(matches!(reply, Err(Failure::Unknown(_))), "{reply:?}");
            world.assert_value(Some("1a"));
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_former_owner_that_lags_behind_a_helper_gives_no_version_to_its_key() {
    for is_atomic in [true, false] {
        script(1, async |mut world| {
            world.move_to(Some(Step::Joint));
            world.advance_clock(0);
            let mut lagging = world.pipeline("APPEND k a");
            let (whole, [_, command, _]) = world.split(&mut lagging);
            let (switched, _) = advance(&world.rings[world.newest()], false);
            world.nodes[1].adopt(&switched);
            world.rings.push(switched);
            world.help_with(Operation::Set, 1);
            // Its gateway dies.
            world.deliver(if is_atomic { whole } else { command }).await;
            world.nodes[0].adopt(&world.rings[world.newest()]);
            let late = world.stall_helper(Operation::Set, 2);
            world.finish_helper(late);
            world.assert_value(Some("2"));
        });
    }
}

#[test]
#[ignore = "needs redis-server"]
fn a_write_on_a_former_owner_that_lags_behind_a_helper_runs_once_on_the_new_owner() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        let mut lagging = world.pipeline("APPEND k a");
        lagging.next(&world.rings[world.newest()]);
        let (switched, _) = advance(&world.rings[world.newest()], false);
        world.nodes[1].adopt(&switched);
        world.rings.push(switched);
        world.help_with(Operation::Set, 1);
        let unit = world.deliver(lagging.units.remove(0)).await;
        lagging.feed(unit);
        world.nodes[0].adopt(&world.rings[world.newest()]);
        world.finish_write(lagging).await.unwrap();
        world.assert_value(Some("1a"));
    });
}

#[test]
#[ignore = "needs redis-server"]
fn a_late_image_does_not_replace_the_write_of_an_older_helper() {
    script(1, async |mut world| {
        world.move_to(Some(Step::Joint));
        let late = world.stall("SET k 1").await;
        world.help_with(Operation::Set, 2);
        // A helper or gateway of 0.6.0 leaves this mark.
        let digest = sha1_smol::Sha1::from("k").digest().to_string();
        let mark = format!("HSET annulus:copy w{} 1", &digest[..12]);
        world.nodes.iter().for_each(|node| node.redis.run(&mark));
        world.finish_write(late).await.unwrap();
        assert_eq!(
            world.nodes[1].get(&world.rings[world.newest()], "k"),
            "miss"
        );
    });
}
