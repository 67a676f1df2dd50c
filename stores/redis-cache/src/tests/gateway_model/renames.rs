//! Gateways create expiring hashes, rename them in steps, and crash at any point. A key keeps its deadlines
//! on servers whose clocks differ, and is never lost without a record for the agent.

use std::ops::ControlFlow;

use super::*;
use crate::{
    gateway::{failure::Failure, rename::Rename},
    renames::RENAMES_KEY,
};

/// Debian's Redis 7.0 hangs with libfaketime. The dynamic linker expands `$LIB`.
pub(super) const SKEWED_SERVERS: [&str; 2] = [
    "env LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME=+5h valkey-server",
    "env LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME=-3h valkey-server",
];
const CREATE: &str = "redis.call('HSET', KEYS[1], 'f', 1, 'g', 2) redis.call('EXPIRE', KEYS[1], 7200) \
    redis.call('HEXPIRE', KEYS[1], 3600, 'FIELDS', 1, 'f')";
const READ_TTLS: &str =
    "return {redis.call('TTL', KEYS[1]), redis.call('HTTL', KEYS[1], 'FIELDS', 1, 'f')[1]}";

#[derive(Default)]
pub(super) struct Renamer {
    held: usize,
    stalled_until: usize,
    scenario: Option<(Scenario, Call)>,
}

struct Scenario {
    names: [String; 2],
    rename: Rename,
    /// The command's first step, until the key has been created.
    first: Option<Op>,
    result: Option<Result<(), Failure>>,
    /// Whether each name exists afterward.
    found: Vec<bool>,
}

fn eval(script: &str, key: &str, kind: Kind) -> Op {
    Op {
        command: Command::new(resp::strings(&["EVAL", script, "1", key]), kind),
        keys: [Bytes::from(key.to_owned())].into(),
        miss: None,
    }
}

impl Scenario {
    fn next_read(&self) -> Option<Op> {
        Some(eval(
            READ_TTLS,
            self.names.get(self.found.len())?,
            Kind::Read,
        ))
    }
}

impl World {
    pub(super) async fn step_renamer(&mut self, renamer: &mut Renamer) {
        if renamer.stalled_until > self.tick {
            return;
        }
        match self.random.usize(..30) {
            0 => renamer.stalled_until = self.tick + self.random.usize(..200),
            1..15 => renamer.held = self.newest(),
            _ => {}
        }
        let (mut scenario, mut call) = renamer
            .scenario
            .take()
            .unwrap_or_else(|| self.begin_rename(renamer.held));
        if let Some(unit) = call.units.pop() {
            call.feed(self.deliver(unit).await);
        }
        if call.units.is_empty() && !call.flight.is_done {
            call.next(&self.rings[renamer.held]);
        }
        let is_renaming = scenario.first.is_none() && scenario.result.is_none();
        let next = if is_renaming && self.random.usize(..40) == 0 {
            if self.random.bool() {
                self.orphans.extend(call.units);
            }
            scenario.result = Some(Err(Failure::Unknown("crashed".into())));
            scenario.next_read()
        } else if call.flight.is_done {
            self.continue_rename(&mut scenario, call.ops.remove(0))
                .await
        } else {
            renamer.scenario = Some((scenario, call));
            return;
        };
        let Some(op) = next else {
            return self.end_rename(&scenario);
        };
        let mut call = self.call(renamer.held, [op.command], &op.keys);
        if self.random.usize(..3) == 0 {
            call.flight.max_image_bytes = 1;
        }
        renamer.scenario = Some((scenario, call));
    }

    fn begin_rename(&self, held: usize) -> (Scenario, Call) {
        let names = ["old", "new"].map(|name| format!("visit:{name}:{}", self.tick));
        let [from, to] = names.clone().map(Bytes::from);
        let (rename, first) = Rename::start(from, to, 1 << 20);
        let create = eval(CREATE, &names[0], Kind::Script);
        let scenario = Scenario {
            names,
            rename,
            first: Some(first),
            result: None,
            found: Vec::new(),
        };
        (scenario, self.call(held, [create.command], &create.keys))
    }

    async fn continue_rename(&mut self, scenario: &mut Scenario, op: Op) -> Option<Op> {
        let reply = op.command.reply.clone().unwrap();
        if let Some(first) = scenario.first.take() {
            return reply.is_ok().then_some(first);
        }
        if scenario.result.is_some() {
            let ttls: [i64; 2] = resp::decode(&reply.unwrap()).unwrap();
            let (exists, hours) = (ttls[0] != -2, ttls.map(|ttl| (ttl + 1_800) / 3_600));
            assert!(!exists || hours == [2, 1], "{:?}: {ttls:?}", op.keys);
            scenario.found.push(exists);
            return scenario.next_read();
        }
        match scenario.rename.feed(op) {
            ControlFlow::Continue(next) => return Some(next),
            ControlFlow::Break(result) => scenario.result = Some(result),
        }
        if !matches!(scenario.result, Some(Err(Failure::Unknown(_)))) {
            let lookup = self.rings[self.newest()].lookup.clone();
            for unit in scenario.rename.confirmations(&lookup) {
                self.deliver(unit).await;
            }
        }
        scenario.next_read()
    }

    fn end_rename(&mut self, scenario: &Scenario) {
        let (names, mut is_recorded) = (scenario.names.join(" "), false);
        let lookup = format!("HEXISTS {RENAMES_KEY} {}", scenario.rename.id);
        for node in &self.nodes {
            is_recorded |= node.redis.query::<bool>(&lookup);
            // Keeps the bulk copies short.
            node.redis.run(&format!("DEL {names}"));
        }
        self.note(match (&scenario.result, &scenario.found[..], is_recorded) {
            (None, ..) => "unknown",
            (Some(Ok(())), [false, true], false) => "rename",
            (Some(Err(_)), [true, false], false) => "rename without effect",
            (Some(Err(Failure::Unknown(_))), [false, false], true) => "recorded loss",
            (Some(Err(Failure::Unknown(_))), [true, false] | [false, true], true) => "unconfirmed",
            outcome => panic!("tick {}: RENAME {names}: {outcome:?}", self.tick),
        });
    }
}

#[test]
#[ignore = "needs valkey-server and faketime"]
fn a_renamed_key_keeps_its_deadlines_or_its_loss_is_recorded() {
    let hour = |program| Redis::start_program(program).query::<(i64, i64)>("TIME").0 / 3_600;
    let [ahead, behind] = SKEWED_SERVERS.map(hour);
    assert!(ahead - behind >= 7, "this test needs libfaketime");
    let mode = Mode {
        renames: true,
        ..Mode::default()
    };
    let expected = [("epoch", 100), ("rename", 30), ("recorded loss", 1)];
    sweep(1, 20_000, mode, &expected);
}
