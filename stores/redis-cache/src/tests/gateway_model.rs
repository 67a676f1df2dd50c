//! A model of gateways on a changing ring. It runs the real protocol steps, scripts and agents' fences on real
//! servers, and a seeded scheduler delays every message. Gateways lag, stall and crash, while helpers write
//! and the bulk copy runs. Servers reach their memory limit and recover.

use std::{collections::BTreeMap, time::Duration};

use annulus_client::testing::TestRing;
use annulus_ring::{Handle, Slot, Step};
use bytes::Bytes;
use fastrand::Rng;

use self::history::History;
use super::{
    Redis,
    interleavings::advance,
    node::{A, B, Node, Ring},
};
use crate::{
    entry::Entry,
    fence::addressee,
    gateway::{
        Context, GatewayConfig,
        backend::{Access, Backend, Command, Job, Kind, Outcome, Unit},
        budget::Lease,
        flight::{Clock, Flight, Op},
        resp::{self, Protocol},
    },
    request::Restored,
};

mod deadlines;
mod full;
mod handover;
mod history;
mod mixed;
mod renames;
mod replay;
mod replicas;
mod scripted;

const HANDLES: [Handle; 2] = [A, B];
const GATEWAYS: usize = 12;
const PATIENT: Clock = Clock {
    timeout: Duration::MAX,
    elapsed: Duration::ZERO,
};

fn index(handle: Handle) -> usize {
    usize::from(handle == B)
}

/// The list whose image `unit` brings.
fn stored_list(unit: &Unit) -> Option<String> {
    let step = (unit.commands.first()).filter(|_| unit.access == Access::Store)?;
    // The key is the sixth word, and a line with its length precedes each word.
    let text = String::from_utf8_lossy(&step.bytes);
    let key = text.lines().nth(12).filter(|it| it.starts_with("list"));
    key.map(str::to_owned)
}

#[derive(Clone, Copy, Default)]
struct Mode {
    /// Whether the scheduler puts servers over their memory limit.
    fills: bool,
    /// Whether small keys are replayed too, transitions last longer, and servers evict a list.
    replays: bool,
    /// Whether some gateways rename expiring keys, on servers whose clocks differ.
    renames: bool,
    /// Whether replicas order late writes by key, as on a ring with refills.
    orders_keys: bool,
    /// Whether they also keep versions, as under a current agent.
    keeps_bases: bool,
    /// Whether several helpers write at once.
    helpers_race: bool,
    /// Whether helpers use all their operations and retry them, and no server may drop a key.
    mixes_writers: bool,
}

struct Call {
    began: usize,
    /// The element that the command removes from its list.
    removes: Option<usize>,
    ops: Vec<Op>,
    clock: Clock,
    flight: Flight,
    /// Sent, and not yet at their servers.
    units: Vec<Unit>,
}

impl Call {
    fn next(&mut self, ring: &Ring) {
        let mut send = |unit| self.units.push(unit);
        self.flight
            .next(&ring.lookup, &mut self.ops, self.clock, &mut send);
    }

    fn feed(&mut self, unit: Unit) {
        self.clock.elapsed += Duration::from_millis(20);
        self.flight.feed(unit, &mut self.ops, self.clock);
    }
}

#[derive(Default)]
struct Gateway {
    held: usize,
    stalled_until: usize,
    call: Option<Call>,
}

struct World {
    random: Rng,
    tick: usize,
    rf: usize,
    nodes: [Node; 2],
    mode: Mode,
    /// Replaces the gateways' default.
    min_replay_bytes: Option<usize>,
    is_full: [bool; 2],
    backends: [Backend; 2],
    lease: Lease,
    rings: Vec<Ring>,
    adopted: [usize; 2],
    /// The keys that the bulk copy has yet to deliver, once it has scanned.
    uncopied: Option<Vec<String>>,
    dumps: Vec<(usize, (Bytes, Entry))>,
    /// What crashed gateways had sent.
    orphans: Vec<Unit>,
    /// The helpers' writes that only the owner has: the ring, key, value and version.
    half_written: Vec<(usize, String, usize, String)>,
    history: History,
    /// The elements that the busiest list had at each version.
    versions: BTreeMap<String, String>,
    seen: BTreeMap<&'static str, usize>,
}

impl World {
    fn new(seed: u64, rf: usize) -> Self {
        Self::on([Redis::start(), Redis::start()], seed, rf)
    }

    fn on([a, b]: [Redis; 2], seed: u64, rf: usize) -> Self {
        let (nodes, ring) = ([Node::on(a, A), Node::on(b, B)], Ring::new(&HANDLES[..rf]));
        nodes.iter().for_each(|node| node.adopt(&ring));
        let config = GatewayConfig::new(TestRing::new(["a"]).client(), ([127, 0, 0, 1], 0).into());
        let context = Context::new(&config, None, Default::default());
        let backend = |handle| {
            let name = addressee(ring.lookup.snapshot(), ring.lookup.member(handle).unwrap());
            Backend::new(context.clone(), &nodes[index(handle)].server, name)
        };
        Self {
            random: Rng::with_seed(seed),
            tick: 0,
            rf,
            backends: HANDLES.map(backend),
            nodes,
            mode: Mode::default(),
            min_replay_bytes: None,
            is_full: [false; 2],
            lease: Lease::new(context.budget.clone()),
            rings: vec![ring],
            adopted: [0, 0],
            uncopied: None,
            dumps: Vec::new(),
            orphans: Vec::new(),
            half_written: Vec::new(),
            history: History::default(),
            versions: BTreeMap::new(),
            seen: BTreeMap::new(),
        }
    }

    fn note(&mut self, event: &'static str) {
        *self.seen.entry(event).or_default() += 1;
    }

    fn newest(&self) -> usize {
        self.rings.len() - 1
    }

    fn adopt(&mut self, node: usize) {
        let newest = self.newest();
        if std::mem::replace(&mut self.adopted[node], newest) != newest {
            self.nodes[node].adopt(&self.rings[newest]);
        }
        if self.mode.orders_keys {
            self.nodes[node].redis.run("HSET annulus:fence refills 1");
        }
        if self.mode.keeps_bases {
            self.keep_bases(node);
        }
    }

    fn lead(&mut self) {
        let (newest, ring) = (self.newest(), &self.rings[self.newest()]);
        let sets = ring.lookup.sets(Slot(0));
        if self.rf == 2 {
            match self.random.usize(..20) {
                0..2 => self.rings.push(ring.assign(&[sets.old[1], sets.old[0]])),
                2 => self.rings.push(ring.next(false, |_| {})),
                _ => {}
            }
            return;
        }
        let odds = if sets.step == Some(Step::Switched) {
            4
        } else {
            30
        };
        let aborts = self.random.usize(..odds) == 0;
        let is_copied = self.uncopied.as_ref().is_some_and(Vec::is_empty);
        let (next, barrier) = advance(ring, aborts);
        if barrier
            .iter()
            .all(|node| self.adopted[index(*node)] == newest)
            && (aborts || is_copied || sets.step != Some(Step::Copying))
        {
            self.rings.push(next);
            self.uncopied = None;
        }
    }

    /// Scans the source once, and then dumps its keys. A dump can be delivered twice, or much later.
    fn copy(&mut self) {
        let (newest, ring) = (self.newest(), &self.rings[self.newest()]);
        if !self.dumps.is_empty() && self.random.bool() {
            let at = self.random.usize(..self.dumps.len());
            let (held, entry) = self.dumps[at].clone();
            let to = &self.nodes[1 - index(self.rings[held].owner())];
            let outcome = to.restore(&self.rings[held], entry.clone());
            if matches!(outcome, Ok(Restored::Full)) {
                self.history
                    .excuse(&entry.0.escape_ascii().to_string(), self.tick);
            }
            if outcome.is_ok() && held == newest {
                (self.uncopied.iter_mut()).for_each(|keys| keys.retain(|key| *key != entry.0));
            }
            if self.random.usize(..4) > 0 {
                self.dumps.swap_remove(at);
            }
        } else if ring.lookup.sets(Slot(0)).step == Some(Step::Copying) {
            let source = &self.nodes[index(ring.owner())];
            let keys = self
                .uncopied
                .get_or_insert_with(|| source.redis.query("KEYS [lv]*"));
            if !keys.is_empty() {
                let at = self.random.usize(..keys.len());
                match source.dump(ring, &keys[at]) {
                    Some(entry) => self.dumps.push((newest, entry)),
                    None => drop(keys.swap_remove(at)),
                }
            }
        }
    }

    fn help(&mut self) {
        let at = match self.mode.helpers_race {
            true => self.random.usize(..4),
            false => 0,
        };
        if at < self.half_written.len() {
            let (held, key, value, version) = self.half_written.swap_remove(at);
            let other = &self.nodes[1 - index(self.rings[held].owner())];
            if other
                .write(&self.rings[held], &key, &value.to_string(), &version)
                .is_ok()
            {
                self.history.acknowledge(&key, value, self.tick);
            }
            return;
        }
        let held = self.newest().saturating_sub(self.random.usize(..2));
        let (ring, key) = (
            &self.rings[held],
            format!("value{}", self.random.usize(..2)),
        );
        let is_alone = ring.lookup.sets(Slot(0)).write_set().len() == 1;
        let (owner, order) = (
            &self.nodes[index(ring.owner())],
            if is_alone { "only" } else { "first" },
        );
        match owner.write(ring, &key, &self.tick.to_string(), order) {
            Ok(_) if is_alone => self.history.acknowledge(&key, self.tick, self.tick),
            Ok(version) => self.half_written.push((held, key, self.tick, version)),
            Err(_) => {}
        }
    }

    /// Only gateways write keys that start with `list`. Helpers write the others too.
    fn begin(&mut self, held: usize) -> Call {
        let key = match self.random.usize(..10) {
            0..4 => "list0".to_owned(),
            // Most transitions see few writes of these, or none.
            4..6 => format!("list{}", self.random.usize(1..8)),
            _ => format!("value{}", self.random.usize(..2)),
        };
        // A full owner still runs a removal.
        let removes =
            match self.mode.fills && key.starts_with("list") && self.random.usize(..6) == 0 {
                true => self.history.begin_removal(&key),
                false => None,
            };
        let value = removes.unwrap_or(self.tick).to_string();
        let (words, kind) = match (key.starts_with("list"), self.random.bool()) {
            _ if removes.is_some() => (vec!["LREM", &key, "1", &value], Kind::Write),
            (true, true) => (vec!["RPUSH", &key, &value], Kind::Write),
            (true, false) => (vec!["LRANGE", &key, "0", "-1"], Kind::Read),
            (false, true) => (vec!["SET", &key, &value], Kind::Write),
            (false, false) => (vec!["GET", &key], Kind::Read),
        };
        let command = Command::new(resp::strings(&words), kind);
        let mut call = self.call(held, [command], &[key.into()]);
        call.removes = removes;
        // Every key is then large, without the cost of its size.
        if (self.rf == 1 || self.mode.keeps_bases) && self.random.usize(..3) == 0 {
            call.flight.max_image_bytes = 1;
        }
        call
    }

    fn call(
        &self,
        held: usize,
        commands: impl IntoIterator<Item = Command>,
        keys: &[Bytes],
    ) -> Call {
        let mut ops = Vec::from_iter(commands.into_iter().map(|command| Op {
            command,
            keys: keys.into(),
            miss: None,
        }));
        let (all, mut flights) = (0..ops.len(), Vec::new());
        Flight::group(&self.rings[held].lookup, &mut ops, all, false, &mut flights);
        let mut flight = flights.remove(0);
        flight.min_replay_bytes = self.min_replay_bytes.unwrap_or(flight.min_replay_bytes);
        Call {
            began: self.tick,
            removes: None,
            ops,
            clock: PATIENT,
            flight,
            units: Vec::new(),
        }
    }

    async fn deliver(&mut self, unit: Unit) -> Unit {
        let (node, is_late) = (
            index(unit.node),
            unit.lookup.epoch() < self.rings[self.newest()].lookup.epoch(),
        );
        match unit.access {
            Access::Peek => self.note("peek"),
            Access::Fetch if is_late => self.note("late fetch"),
            Access::Fetch => self.note("fetch"),
            Access::Store if is_late => self.note("late image"),
            _ if unit.kept_since.is_some() => self.note("resumed write"),
            _ => {}
        }
        let drops_late_images = self.rf == 2 && !self.mode.keeps_bases;
        if drops_late_images && stored_list(&unit).is_some() {
            // Afterward, the field shows whether this image was dropped.
            let _: u8 = self.nodes[node].redis.query("HDEL annulus:fence dropped");
        }
        let (units, lease) = (vec![unit], self.lease.sibling());
        let job = self.backends[node].submit(Job { units, lease }, Protocol::Resp2);
        let unit = job.await.unwrap().units.remove(0);
        if self.mode.fills {
            self.check_drops(&unit);
        }
        if self.mode.mixes_writers {
            self.assert_no_drops();
        }
        if drops_late_images {
            self.excuse_replica_drop(&unit);
        }
        if self.mode.replays && unit.access != Access::Read {
            match self.mode.keeps_bases {
                true => self.check_replica(&unit),
                false => self.check_version(&unit),
            }
        }
        unit
    }

    async fn step(&mut self, gateway: &mut Gateway) {
        if self.random.usize(..3) == 0 {
            gateway.held = self.newest();
        }
        let mut call = gateway
            .call
            .take()
            .unwrap_or_else(|| self.begin(gateway.held));
        if let Some(unit) = call.units.pop() {
            call.feed(self.deliver(unit).await);
        }
        if call.units.is_empty() && !call.flight.is_done {
            call.next(&self.rings[gateway.held]);
        }
        if call.flight.is_done {
            return self.finish(call);
        }
        let has_images =
            (call.units.iter()).any(|unit| matches!(unit.access, Access::Store | Access::Fetch));
        match self.random.usize(..200) {
            0 => return self.orphans.extend(call.units),
            1 => gateway.stalled_until = self.tick + self.random.usize(..1_500),
            2..20 => gateway.stalled_until = self.tick + self.random.usize(..80),
            // Late images are what the protocol is about.
            20..100 if has_images => gateway.stalled_until = self.tick + self.random.usize(..200),
            _ => {}
        }
        gateway.call = Some(call);
    }

    fn finish(&mut self, mut call: Call) {
        let (op, began) = (call.ops.remove(0), call.began);
        let key = op.keys[0].escape_ascii().to_string();
        match (op.command.reply.unwrap(), op.command.kind) {
            (Ok(reply), Kind::Write)
                if self.mode.fills && call.removes.is_none() && reply.starts_with(b"-OOM") =>
            {
                self.note("out of memory")
            }
            (Ok(reply), Kind::Write) => {
                assert!(!resp::is_error(&reply), "{reply:?}");
                if let Some(value) = call.removes {
                    self.history.acknowledge_removal(&key, value, self.tick);
                    return self.note("removal");
                }
                self.history.acknowledge(&key, began, self.tick);
                self.note("write");
                if op.command.superseded.is_some() {
                    self.note("repeated write");
                }
            }
            (Ok(reply), _) => {
                let values: Vec<usize> = resp::decode(&reply).unwrap();
                self.history.check(&key, &values, began, self.tick);
                if self.mode.mixes_writers && values.is_empty() && key.starts_with("value") {
                    self.history.check_miss(&key, began, self.tick);
                }
                self.note(if values.is_empty() { "miss" } else { "hit" });
            }
            (Err(_), _) => self.note("unknown"),
        }
    }

    async fn run(mut self, ticks: usize, mode: Mode) -> BTreeMap<&'static str, usize> {
        self.mode = mode;
        self.min_replay_bytes = mode.replays.then_some(1);
        if mode.keeps_bases {
            (0..2).for_each(|node| self.keep_bases(node));
        }
        let mut gateways: [Gateway; GATEWAYS] = Default::default();
        let mut renamers: [renames::Renamer; 3] = Default::default();
        let mut helpers: [Option<mixed::HelperCall>; 4] = Default::default();
        for tick in 1..ticks {
            self.tick = tick;
            match self.random.usize(..100) {
                0..5 if mode.replays => {}
                0..6 => self.lead(),
                6..14 => {
                    let node = self.random.usize(..2);
                    self.adopt(node);
                }
                14..18 | 45..52 if mode.mixes_writers => {
                    let at = self.random.usize(..helpers.len());
                    self.step_helper(&mut helpers[at]);
                }
                14..18 => self.help(),
                18 if !self.orphans.is_empty() => {
                    let unit = self
                        .orphans
                        .swap_remove(self.random.usize(..self.orphans.len()));
                    self.deliver(unit).await;
                }
                19 if mode.fills => {
                    let (node, is_full) = (self.random.usize(..2), self.random.usize(..3) == 0);
                    self.set_full(node, is_full);
                }
                20 if mode.replays && self.random.usize(..8) == 0 => self.evict(),
                21 if mode.keeps_bases && self.random.usize(..4) == 0 => self.forget_order(),
                18..45 => self.copy(),
                45..70 if mode.helpers_race => self.help(),
                45..90 if mode.renames => {
                    let at = self.random.usize(..renamers.len());
                    self.step_renamer(&mut renamers[at]).await;
                }
                _ => {
                    let gateway = &mut gateways[self.random.usize(..GATEWAYS)];
                    if gateway.stalled_until <= tick {
                        self.step(gateway).await;
                    }
                }
            }
        }
        self.seen.insert("epoch", self.rings.len());
        self.seen
    }
}

fn run_locally<T>(test: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    tokio::task::LocalSet::new().block_on(&runtime.enable_all().build().unwrap(), test)
}

/// Runs `ANNULUS_SIM_SEEDS` seeds, by default one, and requires that each saw `expected` events.
fn sweep(rf: usize, ticks: usize, mode: Mode, expected: &[(&str, usize)]) {
    let seeds = std::env::var("ANNULUS_SIM_SEEDS").map_or(1, |text| text.parse().unwrap());
    for seed in 0..seeds {
        let programs = match mode.renames {
            true => renames::SKEWED_SERVERS,
            false => ["redis-server"; 2],
        };
        let servers = programs.map(Redis::start_program);
        let seen = run_locally(async { World::on(servers, seed, rf).run(ticks, mode).await });
        println!("seed {seed}: {seen:?}");
        for (event, least) in expected {
            assert!(seen.get(event) >= Some(least), "{event}: {seen:?}");
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn with_one_replica_no_move_loses_or_repeats_an_acknowledged_command() {
    let expected = [
        ("epoch", 300),
        ("write", 1_000),
        ("peek", 100),
        ("late image", 100),
        ("fetch", 10),
        ("late fetch", 100),
        ("resumed write", 10),
    ];
    sweep(1, 40_000, Mode::default(), &expected);
}

#[test]
#[ignore = "long(redis): needs redis-server"]
fn helpers_that_race_with_each_other_and_with_gateways_cause_no_stale_read() {
    let mode = Mode {
        helpers_race: true,
        ..Mode::default()
    };
    sweep(1, 10_000, mode, &[("epoch", 50), ("hit", 50)]);
}
