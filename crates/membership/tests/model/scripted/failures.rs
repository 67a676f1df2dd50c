//! Runs each kind of change with each failure at each step, and compares the outcomes with a golden
//! table. `UPDATE_GOLDEN=1` (`cargo x golden`) regenerates it. A changed outcome is a changed guarantee.
//!
//! In every cell of the table, the invariants hold, the status names the node that the change waits for,
//! and the change ends once the failure is over or an operator has intervened.

use std::{fmt::Write, fs, path::Path};

use annulus_membership::{
    Change, ForcedRemoval, PinKind, RingCommand, Spans, steps::REPLAN_AFTER_MS,
};
use annulus_ring::{Availability, Handle, NodeId, Replication, Slot, Step, Weight, Zone};

use super::{
    Script,
    cell::{Cell, What},
    id,
};

const HEAD: &str = "\
# What becomes of a change when something fails at a step (numbers as in docs/internals/protocol.md; 9: flipping back, where
# `done` is the way back). Whoever is silent comes back, after a quarter of an hour if it is waited for; whoever is dead
# never does, and an operator takes it for dead as soon as it is down, saying what refusals ask for (--lost, --stopped).
";

/// Eight members in four zones; x could take the place of a, and y could join.
fn founded() -> Script {
    let mut world = Script::new(3, Replication { rf: 3, w: 2, r: 2 });
    let members = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for (at, node) in members.into_iter().enumerate() {
        world.agent(node, ["z1", "z2", "z3", "z4"][at / 2]);
    }
    world.found(&members);
    world.run_to_rest();
    world.agent("x", "z1");
    world.agent("y", "z2");
    world
}

/// A kind of change: its label in the table, its setup, and the change itself.
struct Kind {
    label: &'static str,
    before: fn(&mut Script),
    change: fn() -> Change,
}

fn nothing(_: &mut Script) {}

fn replicas(rf: u8, w: u8, r: u8) -> Change {
    let to = Replication { rf, w, r };
    Change::Replication { to, accept: false }
}

fn everywhere() -> Spans {
    Spans(vec![(Slot(0), Slot(7))])
}

fn pin() -> Change {
    Change::Pin {
        node: id("a"),
        slots: everywhere(),
        kind: PinKind::Member,
    }
}

const KINDS: [Kind; 10] = [
    Kind {
        label: "remove a --dead",
        before: a_dies,
        change: || Change::Remove {
            node: id("a"),
            removal: ForcedRemoval::default(),
        },
    },
    Kind {
        label: "replace a by x",
        before: nothing,
        change: || Change::Replace {
            node: id("a"),
            by: id("x"),
            removal: None,
            accept: false,
        },
    },
    Kind {
        label: "replace a by x --dead",
        before: a_dies,
        change: || Change::Replace {
            node: id("a"),
            by: id("x"),
            removal: Some(ForcedRemoval::default()),
            accept: false,
        },
    },
    Kind {
        label: "zone of a: z2",
        before: nothing,
        change: || Change::Zone {
            node: id("a"),
            zone: Zone::new("z2").unwrap(),
            accept: false,
        },
    },
    Kind {
        label: "drain zone z1",
        before: nothing,
        change: || Change::DrainZone {
            zone: Zone::new("z1").unwrap(),
            accept: false,
        },
    },
    Kind {
        label: "replication 4, from 3",
        before: nothing,
        change: || replicas(4, 3, 2),
    },
    Kind {
        label: "replication 2, from 3",
        before: nothing,
        change: || replicas(2, 2, 1),
    },
    Kind {
        label: "weight of a: 300, from 100",
        before: nothing,
        change: || Change::Weight {
            node: id("a"),
            weight: Weight::new(300).unwrap(),
        },
    },
    Kind {
        label: "pin everything to a",
        before: nothing,
        change: pin,
    },
    Kind {
        label: "unpin everything from a",
        before: |world| {
            world.change(pin()).unwrap();
            world.run_to_rest();
        },
        change: || Change::Unpin {
            node: id("a"),
            slots: None,
        },
    },
];

fn a_dies(world: &mut Script) {
    world.falls_silent(&id("a"));
    world.run_until("a is down", |world| is_down(world, &id("a")));
    world.run_until("successors of a", |world| !world.owns(&id("a")));
}

/// Whether the node is down or no longer a member.
fn is_down(world: &Script, node: &NodeId) -> bool {
    let member = world.ring_state().members.get(node);
    member.is_none_or(|member| member.availability == Availability::Down)
}

/// The nodes that have a role in the running transition.
struct Roles {
    gainer: Option<NodeId>,
    /// A node that owns a moving slot before and after the move, and if possible has no other role.
    owner: Option<NodeId>,
    loser: Option<NodeId>,
}

impl Roles {
    fn of(world: &Script) -> Self {
        let ring = world.ring_state();
        let target = &ring.transition.as_ref().unwrap().target;
        let name = |handle: &Handle| ring.by_handle(*handle).unwrap().node_id.clone();
        let (mut gainers, mut losers, mut owners) = (Vec::new(), Vec::<&Handle>::new(), Vec::new());
        for (slot, new) in target {
            let old = ring.slots.list(*slot);
            gainers.extend(new.iter().filter(|handle| !old.contains(handle)));
            losers.extend(old.iter().filter(|handle| !new.contains(handle)));
            owners.extend(old.iter().take(1).filter(|handle| new.contains(handle)));
        }
        losers.retain(|handle| !world.silent().contains(&name(handle)));
        let (gainer, loser) = (gainers.first().copied(), losers.first().copied());
        let others = |handle: &&&Handle| Some(**handle) != gainer && Some(**handle) != loser;
        let owner = owners.iter().find(others).or(owners.first()).copied();
        Self {
            gainer: gainer.map(name),
            owner: owner.map(name),
            loser: loser.map(name),
        }
    }
}

/// A failure, or an operator command, that interrupts the change.
enum Failure {
    Silent(NodeId),
    Dead(NodeId),
    /// A new leader receives no heartbeats for a minute.
    Leader,
    Asked(RingCommand),
}

impl Failure {
    /// Injects the failure and describes the outcome.
    fn inject(&self, mut cell: Cell) -> String {
        match self {
            Self::Silent(node) => {
                cell.world.falls_silent(node);
                if !cell.until(Cell::has_ended) {
                    let waits = cell.waits_for(node);
                    cell.tell(waits);
                    let before = cell.notes.len();
                    cell.world.now_ms += REPLAN_AFTER_MS;
                    cell.until(Cell::has_ended);
                    if let Some(response) = cell.notes.get_mut(before) {
                        response.insert_str(0, "after 15 min ");
                    }
                }
                cell.world.returns(node);
            }
            Self::Dead(node) => {
                cell.world.falls_silent(node);
                cell.until(|cell| is_down(&cell.world, node));
                if let Err(refused) = cell.forced_removal(node) {
                    cell.tell(format!("removal refused {}", refused.name()));
                }
            }
            Self::Leader => {
                let before = read_sets(&cell.world);
                cell.world.new_leader(false);
                for _ in 0..60 {
                    cell.world.now_ms += 1_000;
                    cell.world.leader_acts();
                }
                assert_eq!(read_sets(&cell.world), before, "on nobody's word");
                cell.world.new_leader(true);
            }
            Self::Asked(command) => {
                let waits = matches!(command, RingCommand::Change { .. });
                match cell.world.ring_command(command.clone()) {
                    Err(refused) => cell.tell(format!("refused {}", refused.name())),
                    Ok(()) if waits => cell.tell("queued".to_owned()),
                    Ok(()) => {}
                }
            }
        }
        cell.ends()
    }
}

fn read_sets(world: &Script) -> Vec<Vec<Handle>> {
    let ring = world.ring_state();
    let read_set = |slot| ring.sets(slot).read_set().to_vec();
    ring.slots.slots().map(read_set).collect()
}

fn request(change: Change) -> RingCommand {
    RingCommand::Change {
        change,
        expected_layout_epoch: None,
    }
}

fn join_y() -> Change {
    Change::Join {
        node: id("y"),
        zone: None,
        weight: None,
        accept: false,
    }
}

fn maintain(node: &NodeId, seconds: Option<u64>) -> RingCommand {
    RingCommand::Maintain {
        node: node.clone(),
        for_ms: seconds.map(|seconds| seconds * 1_000),
        accept: false,
    }
}

/// Every failure to try on a change with these participants, with its label in the table.
fn failures(parts: &[(&str, Option<NodeId>)]) -> Vec<(String, Failure)> {
    let mut failures = Vec::new();
    for (part, node) in parts {
        let Some(node) = node else { continue };
        failures.push((
            format!("{part} {node} silent"),
            Failure::Silent(node.clone()),
        ));
        failures.push((format!("{part} {node} dead"), Failure::Dead(node.clone())));
    }
    failures.push(("leader hears nobody".to_owned(), Failure::Leader));
    let join = Failure::Asked(request(join_y()));
    failures.push(("join y, too".to_owned(), join));
    failures
}

/// Prints the table cell on a panic.
struct PanicContext<'a>(&'a str, &'a str, &'a str);

impl Drop for PanicContext<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}, {}, {}", self.0, self.1, self.2);
        }
    }
}

/// One row per failure, with its outcome at each point. Adjacent points with equal outcomes share a line.
fn rows(label: &str, points: &[(String, Cell)], failures: &[(String, Failure)]) -> String {
    let mut text = format!("\n{label}\n");
    for (name, failure) in failures {
        let mut given: Vec<(String, &str, &str)> = Vec::new();
        for (point, cell) in points {
            let _named = PanicContext(label, name, point);
            let answer = failure.inject(cell.clone());
            match given.last_mut().filter(|(last, ..)| *last == answer) {
                Some((_, _, to)) => *to = point,
                None => given.push((answer, point, point)),
            }
        }
        let mut name = name.as_str();
        for (answer, from, to) in given {
            let range = if from == to {
                from.to_owned()
            } else {
                format!("{from}-{to}")
            };
            writeln!(text, "  {name:<20} {range:<4} {answer}").unwrap();
            name = "";
        }
    }
    text
}

fn moves(kind: &Kind) -> String {
    let mut world = founded();
    (kind.before)(&mut world);
    let change = world.change((kind.change)()).unwrap();
    let mut points = Vec::new();
    let mut parts = None;
    for at in Step::ALL {
        if at == Step::FlippingBack {
            world.ring_command(RingCommand::Abort { change }).unwrap();
        }
        world.run_until(at.as_str(), |world| world.step() == Some(at));
        parts.get_or_insert_with(|| Roles::of(&world));
        let cell = Cell::at(&world, What::Change(change));
        points.push((at.number().to_string(), cell));
    }
    let Roles {
        gainer,
        owner,
        loser,
    } = parts.unwrap();
    let maintained = owner.clone().unwrap();
    let parts = [("gainer", gainer), ("owner", owner), ("loser", loser)];
    let mut failures = failures(&parts);
    let asked = [
        (
            format!("maintain {maintained}, too"),
            maintain(&maintained, Some(120)),
        ),
        ("the same again".to_owned(), request((kind.change)())),
        ("abort".to_owned(), RingCommand::Abort { change }),
    ];
    failures.extend(asked.map(|(name, command)| (name, Failure::Asked(command))));
    rows(kind.label, &points, &failures)
}

/// Maintenance has no transition steps. Its points are: requested, handing over, and done.
fn maintenance() -> String {
    let (mut world, a) = (founded(), id("a"));
    world.ring_command(maintain(&a, Some(120))).unwrap();
    let mut points = Vec::new();
    let mut successor = None;
    for at in ["asked", "wave", "away"] {
        world.run_until(at, |world| match at {
            "wave" => !world.ring_state().batches.is_empty(),
            "away" => !world.owns(&a),
            _ => true,
        });
        let batch = world.ring_state().batches.first();
        successor = successor.or(batch.map(|batch| batch.successor.clone()));
        let cell = Cell::at(&world, What::Maintenance(a.clone()));
        points.push((at.to_owned(), cell));
    }
    let parts = [("owner", Some(a.clone())), ("successor", successor)];
    let mut failures = failures(&parts);
    let asked = [
        ("the same again", maintain(&a, Some(120))),
        ("its end", maintain(&a, None)),
    ];
    failures.extend(asked.map(|(name, command)| (name.to_owned(), Failure::Asked(command))));
    rows("maintain a", &points, &failures)
}

#[test]
#[ignore = "slow"]
fn every_change_handles_every_failure_at_every_step_as_the_golden_table_says() {
    let mut text = String::from(HEAD);
    std::thread::scope(|scope| {
        let kinds = KINDS.each_ref().map(|kind| scope.spawn(|| moves(kind)));
        for kind in kinds {
            text.push_str(&kind.join().unwrap());
        }
    });
    text.push_str(&maintenance());
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/model/scripted/failures.txt");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(&path, text).unwrap();
        return;
    }
    let written = fs::read_to_string(&path).unwrap_or_default();
    assert!(
        written == text,
        "{} differs; it is now:\n{text}\n(`cargo x golden` writes it)",
        path.display()
    );
}
