use std::time::Duration;

use annulus_test_support::external::{self as memory, Failure, Record, Run, SlotState, Store};
use parking_lot::Mutex;

use super::*;
use crate::{Member, Origin, Output, Perform, SurveyEntry, Task, TaskError, TaskKind, Token};

/// Tampers with a member after each step of a task.
type Flaw = fn(TaskKind, &mut memory::Node);
/// Tampers with a task or a member before the task begins, so that the correct mover acts as a broken one would.
type Bug = fn(&mut Task, &mut memory::Node);

/// The in-memory store and its mover. Each member's address is also its name, and value 0 is a deletion.
struct InProcess {
    store: Mutex<Store>,
    flaw: Flaw,
    bug: Bug,
}

const NAMES: [&str; 2] = ["scratch1", "scratch2"];

impl InProcess {
    fn new(flaw: Flaw) -> Self {
        let mut store = Store::default();
        for name in NAMES {
            store.add(name, name, 8);
        }
        Self {
            store: Mutex::new(store),
            flaw,
            bug: |_, _| {},
        }
    }

    fn with_bug(bug: Bug) -> Self {
        Self {
            bug,
            ..Self::new(|_, _| {})
        }
    }

    fn step(&self, kind: TaskKind, run: &mut Run) -> Option<std::result::Result<(), Failure>> {
        let mut store = self.store.lock();
        let result = run.step(&mut store);
        for node in store.nodes.values_mut() {
            (self.flaw)(kind, node);
        }
        result
    }

    async fn start(&self, has_probe: bool) -> Result<Check<'_, Self, Self>> {
        let config = Config {
            addresses: NAMES.map(str::to_owned),
            slot_bits: 3,
            hash: HashName::default(),
            timeout: Duration::from_secs(60),
        };
        Check::start(self, has_probe.then_some(self), config).await
    }

    async fn check(&self, has_probe: bool, cases: &[Case]) -> Result {
        let mut check = self.start(has_probe).await?;
        assert_eq!(check.not_checked()[0].contains("no probe"), !has_probe);
        for case in cases {
            check.run(*case).await?;
        }
        Ok(())
    }
}

fn token((generation, counter): memory::Token) -> Token {
    Token {
        generation,
        counter,
    }
}

fn entry((slot, record): (u32, &Record)) -> SurveyEntry {
    let (to_node, to_address) = record.destination.clone().unwrap_or_default();
    SurveyEntry {
        slots: vec![slot],
        state: record.state.as_str().to_owned(),
        activation: record.activation.map(token),
        to_node,
        to_address,
        replicas: Vec::new(),
    }
}

impl Perform for InProcess {
    async fn perform(&self, task: &Task) -> std::result::Result<Output, TaskError> {
        let mut task = task.clone();
        for node in self.store.lock().nodes.values_mut() {
            (self.bug)(&mut task, node);
        }
        if task.ring != "mover-check" || task.cluster != "c".repeat(32) {
            return Err(TaskError::new("another ring"));
        }
        let mut run = Run::new(memory::Task {
            task: task.kind.to_string(),
            origin: format!("{:?}", task.origin).to_lowercase(),
            token: (task.token.generation, task.token.counter),
            source: task.source.clone().map(|it| it.node),
            target: task.target.clone().map(|it| it.node),
            groups: Vec::from_iter(task.groups.iter().cloned().map(|it| memory::Group {
                slots: it.slots,
                old: it.old,
                new: it.new,
            })),
            addresses: task
                .members
                .iter()
                .cloned()
                .map(|it| (it.node, it.address))
                .collect(),
        });
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
            match self.step(task.kind, &mut run) {
                None => {}
                Some(Ok(())) => break,
                Some(Err(Failure::StaleToken(stored))) => {
                    return Err(TaskError {
                        stored_token: Some(token(stored)),
                        ..TaskError::new("stale")
                    });
                }
                Some(Err(failure)) => return Err(TaskError::new(format!("{failure:?}"))),
            }
        }
        let mut output = Output::default();
        if let (TaskKind::Survey, Some(target)) = (task.kind, &task.target) {
            let store = self.store.lock();
            output.entries = (0..)
                .zip(&store.nodes[&target.address].slots)
                .map(entry)
                .collect();
        }
        Ok(output)
    }
}

impl Probe for InProcess {
    async fn send(
        &self,
        member: &Member,
        requests: &[Request],
    ) -> std::result::Result<Replies, TaskError> {
        let (mut store, name) = (self.store.lock(), &member.node);
        let answer = |request: &Request| {
            let result = match request {
                Request::Get { slot, key } => store.read(name, *slot, &key.to_string()),
                Request::Put { slot, key, value } => {
                    let value = value.as_ref().map_or(0, |it| it.parse().unwrap());
                    store
                        .write(name, *slot, &key.to_string(), value)
                        .map(|()| None)
                }
            };
            Reply {
                value: result
                    .unwrap_or(None)
                    .filter(|it| *it != 0)
                    .map(|it| it.to_string()),
                refused: result.err().map(|refusal| match refusal {
                    memory::Refusal::Sealed => Refusal::Sealed,
                    _ => Refusal::Moved,
                }),
            }
        };
        let replies = requests.iter().map(answer).collect();
        let values = store.nodes[name]
            .slots
            .iter()
            .flat_map(|it| it.rows.values());
        Ok(Replies {
            replies,
            rows: values.filter(|it| **it != 0).count(),
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_correct_mover_passes_repeatedly_with_and_without_a_probe() {
    for probes in [[false, true, true, false], [true, false, true, true]] {
        let mover = InProcess::new(|_, _| {});
        for has_probe in probes {
            assert_eq!(mover.check(has_probe, &Case::ALL).await, Ok(()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_flaw_is_named_and_the_repaired_mover_passes_on_the_same_members() {
    let flaws: [(Case, &str, Flaw); 6] = [
        (Case::Late, "a higher token had run", |_, node| {
            node.slots.iter_mut().for_each(|it| it.token = (0, 0));
        }),
        (Case::WrongIdentity, "stranger", |kind, node| {
            node.identity.take_if(|_| kind == TaskKind::CatchUp);
        }),
        (Case::Move, "to_node", |_, node| {
            node.slots[1].destination = None
        }),
        (Case::ReturnDuringGrace, "activation", |kind, node| {
            node.slots[0].activation.take_if(|_| kind == TaskKind::Copy);
        }),
        (Case::Move, "after delete on scratch1", |kind, node| {
            node.slots[2].rows.retain(|_, _| kind != TaskKind::Delete);
        }),
        (Case::Interrupted, "answers", |kind, node| {
            node.slots[1].rows.retain(|_, _| kind != TaskKind::Cancel);
        }),
    ];
    for (case, expected, flaw) in flaws {
        let mut mover = InProcess::new(flaw);
        let error = mover.check(true, &[case]).await.unwrap_err();
        assert!(
            matches!(&error, CheckError::Violation(text) if text.contains(expected)),
            "{case:?}: {error}"
        );
        mover.flaw = |_, _| {};
        assert_eq!(mover.check(true, &[case]).await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_in_use_is_refused_and_left_unchanged() {
    let uses: [fn(&mut Record); 3] = [
        |record| record.rows.extend([("key".to_owned(), 1)]),
        |record| record.state = SlotState::Serving,
        |record| record.token = (1, 7),
    ];
    for put_to_use in uses {
        let mover = InProcess::new(|_, _| {});
        put_to_use(mover.store.lock().record(NAMES[1], 0));
        let member = || mover.store.lock().node(NAMES[1]).clone();
        let before = member();
        for has_probe in [true, false, false] {
            let result = mover.check(has_probe, &Case::ALL).await;
            assert!(
                matches!(result, Err(CheckError::Unsuitable(_))),
                "{result:?}"
            );
            assert_eq!(member(), before);
        }
    }
}

fn assert_violation(result: &Result, expected: &str) {
    assert!(
        matches!(result, Err(CheckError::Violation(text)) if text.contains(expected)),
        "expected {expected:?}, found {result:?}"
    );
}

/// Each bug must fail `case` with its message, and must leave stores on which the repaired mover passes.
async fn assert_caught(case: Case, bugs: &[(&str, Bug)]) {
    for &(expected, bug) in bugs {
        let mut mover = InProcess::with_bug(bug);
        let result = mover.start(true).await.unwrap().run(case).await;
        assert_violation(&result, expected);
        mover.bug = |_, _| {};
        assert_eq!(mover.check(true, &[case]).await, Ok(()), "{expected}");
    }
}

/// Makes the member compare tokens by `key`.
fn compare_by<K: PartialOrd>(task: &Task, node: &mut memory::Node, key: fn(u64, u64) -> K) {
    let own = (task.token.generation, task.token.counter);
    for record in &mut node.slots {
        if key(own.0, own.1) >= key(record.token.0, record.token.1) {
            record.token = record.token.min(own);
        }
    }
}

/// Makes the member accept the task's token for `slots`.
fn skip_check(task: &Task, node: &mut memory::Node, slots: impl IntoIterator<Item = u32>) {
    for slot in slots {
        let stored = &mut node.slots[slot as usize].token;
        *stored = (*stored).min((task.token.generation, task.token.counter));
    }
}

/// Makes the member check the token of only one of the task's slots.
fn check_only(task: &Task, node: &mut memory::Node, checked: Option<&u32>) {
    let others = task.slots.iter().filter(|slot| Some(*slot) != checked);
    skip_check(task, node, others.copied());
}

/// Makes the member record the name that the task gives it.
fn adopt(task: &Task, node: &mut memory::Node) {
    if let Some(member) = task.members.iter().find(|it| it.address == node.address) {
        node.identity.get_or_insert_with(|| member.node.clone());
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_that_are_not_compared_as_two_integers_fail() {
    let bugs: [(&str, Bug); 9] = [
        ("generations as numbers, not as text", |task, node| {
            compare_by(task, node, |g, c| (g.to_string(), c));
        }),
        ("counters as numbers, not as text", |task, node| {
            compare_by(task, node, |g, c| (g, c.to_string()));
        }),
        ("not as text", |task, node| {
            compare_by(task, node, |g, c| format!("{g}.{c}"));
        }),
        ("not as text", |task, node| {
            compare_by(task, node, |g, c| format!("{g:010}.{c:010}"));
        }),
        ("generations in 64 bits", |task, node| {
            compare_by(task, node, |g, c| (g as i32, c));
        }),
        ("counters in 64 bits", |task, node| {
            compare_by(task, node, |g, c| (g, c as u32));
        }),
        ("floating-point", |task, node| {
            compare_by(task, node, |g, c| {
                format!("{g}.{c}").parse::<f64>().unwrap()
            });
        }),
        ("generations first", |task, node| {
            compare_by(task, node, |_, c| c);
        }),
        ("outranks any counter", |task, node| {
            let (generation, counter) = (task.token.generation, task.token.counter);
            let stored = &mut node.slots[0].token;
            if stored.1 > counter && stored.0 != 0 {
                stored.0 = stored.0.max(generation);
            }
        }),
    ];
    assert_caught(Case::Late, &bugs).await;
}

#[tokio::test(start_paused = true)]
async fn a_token_that_is_cut_to_32_bits_fails() {
    let bugs: [(&str, Bug); 2] = [
        ("two 64-bit integers", |task, _| {
            task.token.generation &= u64::from(u32::MAX);
        }),
        ("two 64-bit integers", |task, _| {
            task.token.counter &= u64::from(u32::MAX);
        }),
    ];
    assert_caught(Case::Late, &bugs).await;
    assert_caught(Case::Move, &bugs).await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_rejects_a_generation_above_32_bits_fails_at_the_start() {
    let mover = InProcess::with_bug(|task, node| {
        node.is_up = u32::try_from(task.token.generation).is_ok();
    });
    assert_violation(&mover.check(false, &[]).await, "two 64-bit integers");
}

#[tokio::test(start_paused = true)]
async fn a_mover_that_reads_each_part_of_a_token_as_a_double_passes() {
    let mover = InProcess::with_bug(|task, _| {
        task.token.generation = task.token.generation as f64 as u64;
        task.token.counter = task.token.counter as f64 as u64;
    });
    for _ in 0..2 {
        assert_eq!(mover.check(true, &[Case::Late]).await, Ok(()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_that_is_not_kept_for_each_slot_fails() {
    let bugs: [(&str, Bug); 6] = [
        ("slot 1 had a higher token", |task, node| {
            check_only(task, node, task.slots.first());
        }),
        ("slot 0 had a higher token", |task, node| {
            check_only(task, node, task.slots.last());
        }),
        (
            "delete on scratch1 succeeded although slot 1",
            |task, node| {
                if task.kind == TaskKind::Delete {
                    check_only(task, node, task.slots.first());
                }
            },
        ),
        (
            "survey on scratch2 succeeded although slot 1",
            |task, node| {
                if task.kind == TaskKind::Survey && task.token != Token::default() {
                    skip_check(task, node, 1..8);
                }
            },
        ),
        ("recovery's activate on scratch2 succeeded", |task, node| {
            if (task.kind, task.origin) == (TaskKind::Activate, Origin::Recovery) {
                skip_check(task, node, (0..8).filter(|it| !task.slots.contains(it)));
            }
        }),
        ("not one for the whole store", |_, node| {
            let highest = node.slots.iter().map(|it| it.token).max().unwrap();
            node.slots.iter_mut().for_each(|it| it.token = highest);
        }),
    ];
    assert_caught(Case::Late, &bugs).await;
}

#[tokio::test(start_paused = true)]
async fn any_one_task_that_ignores_its_token_fails() {
    fn ignore<const KIND: u8>(task: &mut Task, node: &mut memory::Node) {
        if task.kind as u8 == KIND && task.token != Token::default() {
            skip_check(task, node, 0..8);
        }
    }
    let bugs: [(&str, Bug); 8] = [
        ("copy from", ignore::<{ TaskKind::Copy as u8 }>),
        ("catch_up from", ignore::<{ TaskKind::CatchUp as u8 }>),
        ("fence from", ignore::<{ TaskKind::Fence as u8 }>),
        ("unfence from", ignore::<{ TaskKind::Unfence as u8 }>),
        ("activate from", ignore::<{ TaskKind::Activate as u8 }>),
        ("cancel from", ignore::<{ TaskKind::Cancel as u8 }>),
        ("delete on", ignore::<{ TaskKind::Delete as u8 }>),
        ("survey on", ignore::<{ TaskKind::Survey as u8 }>),
    ];
    assert_caught(Case::Late, &bugs).await;
}

#[tokio::test(start_paused = true)]
async fn a_missing_or_partly_checked_identity_fails() {
    let bugs: [(&str, Bug); 5] = [
        ("Record each store's identity", |_, node| {
            node.identity = None;
        }),
        ("another cluster", |task, _| task.cluster = "c".repeat(32)),
        ("another ring", |task, _| {
            task.ring.truncate("mover-check".len());
        }),
        (
            "scratch2 succeeded although it named another cluster",
            |task, _| {
                if task.kind == TaskKind::Fence {
                    task.cluster = "c".repeat(32);
                }
            },
        ),
        (
            "activate on scratch1 succeeded although it named another ring",
            |task, _| {
                if task.kind == TaskKind::Activate && task.source.is_none() {
                    task.ring = "mover-check".to_owned();
                }
            },
        ),
    ];
    assert_caught(Case::WrongIdentity, &bugs).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_store_must_get_its_identity_from_a_first_activation_or_a_copy() {
    let bugs: [(&str, Bug); 6] = [
        ("A first activation must record", |task, node| {
            // The identity appears only with the recovery that begins the first case.
            let is_empty = node.slots.iter().all(|it| it.rows.is_empty());
            if task.kind == TaskKind::Survey && is_empty {
                node.identity = None;
            }
        }),
        ("A copy must record", |_, node| {
            if node.slots.iter().all(|it| it.activation.is_none()) {
                node.identity = None;
            }
        }),
        ("A copy must accept", |task, node| {
            node.is_up = task.kind != TaskKind::Copy || node.identity.is_some();
        }),
        ("A delete must proceed", |task, node| {
            node.is_up = task.kind != TaskKind::Delete || node.identity.is_some();
        }),
        ("may record scratch2's identity", |task, node| {
            if task.kind == TaskKind::Delete {
                adopt(task, node);
            }
        }),
        ("may record scratch2's identity", |task, node| {
            if task.kind == TaskKind::CatchUp {
                adopt(task, node);
            }
        }),
    ];
    assert_caught(Case::WrongIdentity, &bugs).await;
}

#[tokio::test(start_paused = true)]
async fn a_survey_that_records_an_identity_fails_at_the_start() {
    let mover = InProcess::with_bug(|task, node| {
        if task.kind == TaskKind::Survey {
            adopt(task, node);
        }
    });
    assert_violation(
        &mover.check(false, &[]).await,
        "must not record an identity",
    );
}

#[tokio::test(start_paused = true)]
async fn the_check_says_when_it_cannot_test_a_store_without_an_identity() {
    for (probes, expected) in [([true, true], [false, true]), ([false, true], [true, true])] {
        let mover = InProcess::new(|_, _| {});
        for (has_probe, is_listed) in probes.into_iter().zip(expected) {
            let gaps = mover.start(has_probe).await.unwrap().not_checked();
            assert_eq!(gaps.iter().any(|it| it.contains("identity")), is_listed);
        }
    }
}
