use std::{sync::Mutex, time::Duration};

use annulus_test_support::external::{self as memory, Failure, Record, Run, SlotState, Store};

use super::*;
use crate::{Member, Output, Perform, SurveyEntry, Task, TaskError, TaskKind, Token};

/// Tampers with a member after each step of a task.
type Flaw = fn(TaskKind, &mut memory::Node);

/// The in-memory store and its mover. Each member's address is also its name, and value 0 is a deletion.
struct InProcess {
    store: Mutex<Store>,
    flaw: Flaw,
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
        }
    }

    fn step(&self, kind: TaskKind, run: &mut Run) -> Option<std::result::Result<(), Failure>> {
        let mut store = self.store.lock().unwrap();
        let result = run.step(&mut store);
        for node in store.nodes.values_mut() {
            (self.flaw)(kind, node);
        }
        result
    }

    async fn check(&self, has_probe: bool, cases: &[Case]) -> Result {
        let config = Config {
            addresses: NAMES.map(str::to_owned),
            slot_bits: 3,
            hash: HashName::default(),
            timeout: Duration::from_secs(60),
        };
        let mut check = Check::start(self, has_probe.then_some(self), config).await?;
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
        if task.ring != "mover-check" || !task.cluster.starts_with('c') {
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
            let store = self.store.lock().unwrap();
            output.entries = (0..)
                .zip(&store.nodes[&target.node].slots)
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
        let (mut store, name) = (self.store.lock().unwrap(), &member.node);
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
    let mover = InProcess::new(|_, _| {});
    for has_probe in [false, true, true, false] {
        assert_eq!(mover.check(has_probe, &Case::ALL).await, Ok(()));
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
        put_to_use(mover.store.lock().unwrap().record(NAMES[1], 0));
        let member = || mover.store.lock().unwrap().node(NAMES[1]).clone();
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
