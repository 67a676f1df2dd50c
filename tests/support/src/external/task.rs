//! Performs a task, one transaction at a time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::store::{
    Record, Rows,
    SlotState::{Absent, Fenced, Retained, Serving, Staged},
    Store, Token,
};

/// The parts of a `MoveTask` that this mover reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Task {
    /// Such as "copy". A "survey" only raises the tokens; read the member's records after it.
    pub task: String,
    /// "transition", "bootstrap" or "recovery".
    pub origin: String,
    /// The claim's token.
    pub token: Token,
    /// The source's name.
    pub source: Option<String>,
    /// The target's name.
    pub target: Option<String>,
    /// The slots and their replica sets.
    pub groups: Vec<Group>,
    /// The address of every member that the task names.
    pub addresses: BTreeMap<String, String>,
}

/// Slots with the same replica sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// The slots.
    pub slots: Vec<u32>,
    /// The set before the switch, owner first.
    pub old: Vec<String>,
    /// The set after it.
    pub new: Vec<String>,
}

/// Why a task failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A member that it needs does not answer.
    Unreachable,
    /// A member has stored this higher token.
    StaleToken(Token),
    /// The incoming copy must be replaced.
    CopyAgain,
    /// A member's records contradict the task, for this reason.
    Refused(&'static str),
}

type Result<T = ()> = std::result::Result<T, Failure>;
type Step = fn(&mut Transaction<'_>) -> Result;

/// One attempt at a task.
#[derive(Clone, Debug)]
pub struct Run {
    /// The task.
    pub task: Task,
    /// Each with its group and slot.
    steps: VecDeque<(Step, usize, u32)>,
    reads: BTreeMap<u32, Read>,
}

/// What the mover has read from a slot's owner in one transaction.
#[derive(Clone, Debug, Default)]
struct Read {
    changes: Rows,
    /// Stands in for a digest.
    all: Rows,
}

impl Run {
    /// Plans the task's steps, and touches nothing.
    #[must_use]
    pub fn new(task: Task) -> Self {
        let (plan, is_per_slot): (&[Step], _) = match (&*task.task, task.target.is_some()) {
            ("survey", _) => (&[raise_all], false),
            ("activate", _) if task.origin != "transition" => (&[activate_first], false),
            ("activate", _) => (&[activate, retain], true),
            ("copy", _) => (&[confirm_owner, stage, track, read, apply, untrack], true),
            ("catch_up", true) => (&[confirm_staged, read, apply, untrack], true),
            ("catch_up", false) => (&[confirm_owner], true),
            ("fence", true) => (&[confirm_staged, fence, read, apply], true),
            ("fence", false) => (&[fence], true),
            ("unfence" | "cancel", _) => (&[unfence], true),
            ("delete", _) => (&[confirm_owner, stage, erase], true),
            (other, _) => panic!("unknown task {other}"),
        };
        let groups = task.groups.iter().enumerate();
        let slots = groups.flat_map(|(at, group)| group.slots.iter().map(move |slot| (at, *slot)));
        let slots = if is_per_slot {
            slots.collect()
        } else {
            vec![(0, 0)]
        };
        let steps = plan
            .iter()
            .flat_map(|step| slots.iter().map(|&(at, slot)| (*step, at, slot)));
        Self {
            steps: steps.collect(),
            task,
            reads: BTreeMap::new(),
        }
    }

    /// Performs one transaction. Returns the result once the task has ended; drop the run then.
    pub fn step(&mut self, store: &mut Store) -> Option<Result> {
        let Some((step, group, slot)) = self.steps.pop_front() else {
            return Some(Ok(()));
        };
        let result = step(&mut Transaction {
            store,
            task: &self.task,
            group,
            slot,
            read: self.reads.entry(slot).or_default(),
        });
        result.is_err().then_some(result)
    }

    /// Performs all remaining steps.
    pub fn finish(mut self, store: &mut Store) -> Result {
        loop {
            if let Some(result) = self.step(store) {
                return result;
            }
        }
    }
}

struct Transaction<'a> {
    store: &'a mut Store,
    task: &'a Task,
    group: usize,
    slot: u32,
    read: &'a mut Read,
}

impl<'a> Transaction<'a> {
    fn sets(&self) -> &'a Group {
        &self.task.groups[self.group]
    }

    /// The member whose copy the task fills or erases.
    fn subject(&self) -> &'a String {
        let Task { target, source, .. } = self.task;
        target
            .as_ref()
            .or(source.as_ref())
            .expect("the task names a member")
    }

    /// Connects to a member and checks its identity. Returns the store's own name for it.
    fn connect(&self, member: &str) -> Result<String> {
        let name = self
            .store
            .at(&self.task.addresses[member])
            .ok_or(Failure::Unreachable)?;
        let identity = self.store.nodes[name].identity.as_ref();
        require(
            identity.is_none_or(|it| it == member),
            "another node answers",
        )?;
        Ok(name.clone())
    }

    /// A member's record, with its token raised.
    fn lock(&mut self, member: &str) -> Result<&mut Record> {
        let name = self.connect(member)?;
        raise(self.store.record(&name, self.slot), self.task.token)
    }

    fn owner(&mut self) -> Result<&mut Record> {
        let owner = &self.sets().old[0];
        let record = self.lock(owner)?;
        require(
            record.is_replica() && record.replicas[0] == *owner,
            "the source is not the owner",
        )?;
        Ok(record)
    }

    fn staged(&mut self) -> Result<&mut Record> {
        let record = self.lock(self.subject())?;
        (record.state == Staged)
            .then_some(record)
            .ok_or(Failure::CopyAgain)
    }

    fn destination(&self) -> (String, String) {
        let owner = &self.sets().new[0];
        (owner.clone(), self.task.addresses[owner].clone())
    }

    /// Whether this is a fence that makes its target a learner, and stops nothing.
    fn attaches_learner(&self) -> bool {
        self.task.task == "fence" && self.sets().old[0] == self.sets().new[0]
    }
}

fn require(holds: bool, otherwise: &'static str) -> Result {
    holds.then_some(()).ok_or(Failure::Refused(otherwise))
}

fn raise(record: &mut Record, token: Token) -> Result<&mut Record> {
    if record.token > token {
        return Err(Failure::StaleToken(record.token));
    }
    record.token = token;
    Ok(record)
}

fn raise_all(tx: &mut Transaction<'_>) -> Result {
    let name = tx.connect(tx.subject())?;
    let mut records = tx.store.node(&name).slots.iter_mut();
    records.try_for_each(|record| raise(record, tx.task.token).map(drop))
}

fn confirm_owner(tx: &mut Transaction<'_>) -> Result {
    let owner = &tx.sets().old[0];
    let name = tx.connect(owner)?;
    let record = tx.store.record(&name, tx.slot);
    require(
        record.state == Serving && record.replicas[0] == *owner,
        "the owner does not serve",
    )?;
    let erased = tx.task.target.as_ref().or(tx.task.source.as_ref());
    require(
        erased.is_none_or(|it| !record.replicas.contains(it)),
        "the copy is a replica",
    )
}

fn confirm_staged(tx: &mut Transaction<'_>) -> Result {
    tx.staged().map(drop)
}

fn stage(tx: &mut Transaction<'_>) -> Result {
    let member = tx.subject();
    let name = tx.connect(member)?;
    let node = tx.store.node(&name);
    if node.identity.is_none() && tx.task.task == "copy" {
        require(
            node.slots.iter().all(|it| it.rows.is_empty()),
            "the store is not empty",
        )?;
        node.identity = Some(member.clone());
    }
    let record = tx.lock(member)?;
    // A follower may have missed its removal, which the owner has just confirmed.
    require(
        record.state != Serving || record.replicas[0] != *member,
        "the slot serves",
    )?;
    require(
        record.state != Absent || record.rows.is_empty(),
        "no move put these rows here",
    )?;
    (record.state, record.changed) = (Staged, None);
    record.rows.clear();
    Ok(())
}

fn erase(tx: &mut Transaction<'_>) -> Result {
    tx.staged()?.state = Absent;
    Ok(())
}

fn track(tx: &mut Transaction<'_>) -> Result {
    let owner = tx.owner()?;
    owner.changed = Some(BTreeSet::from_iter(owner.rows.keys().cloned()));
    Ok(())
}

fn read(tx: &mut Transaction<'_>) -> Result {
    let owner = tx.owner()?;
    let changed = owner.changed.as_ref().ok_or(Failure::CopyAgain)?;
    *tx.read = Read {
        changes: changed
            .iter()
            .map(|key| (key.clone(), owner.rows[key]))
            .collect(),
        all: owner.rows.clone(),
    };
    Ok(())
}

fn apply(tx: &mut Transaction<'_>) -> Result {
    if tx.attaches_learner() {
        // The store's replication sends the backlog in order with new writes.
        read(tx)?;
    }
    let Read { changes, all } = tx.read.clone();
    let target = tx.staged()?;
    target.rows.extend(changes);
    (target.rows == all).then_some(()).ok_or(Failure::CopyAgain)
}

/// Forgets the applied changes, except for keys that were written again.
fn untrack(tx: &mut Transaction<'_>) -> Result {
    let applied = std::mem::take(&mut tx.read.changes);
    let owner = tx.owner()?;
    if let Some(changed) = &mut owner.changed {
        changed.retain(|key| applied.get(key) != owner.rows.get(key));
    }
    Ok(())
}

fn fence(tx: &mut Transaction<'_>) -> Result {
    if tx.attaches_learner() {
        tx.owner()?.learner = tx.task.target.clone();
    } else {
        let destination = tx.destination();
        let owner = tx.owner()?;
        (owner.state, owner.destination) = (Fenced, Some(destination));
    }
    Ok(())
}

fn unfence(tx: &mut Transaction<'_>) -> Result {
    let keeps_tracking = tx.task.task == "unfence";
    let owner = tx.owner()?;
    let changed = owner.changed.take_if(|_| keeps_tracking);
    owner.serve();
    owner.changed = changed;
    Ok(())
}

/// With several replicas, this is one reconfiguration in the store's own log.
fn activate(tx: &mut Transaction<'_>) -> Result {
    let (Group { old, new, .. }, slot, token) = (tx.sets(), tx.slot, tx.task.token);
    tx.lock(&new[0])?;
    for member in new {
        let record = raise(tx.store.record(member, slot), token)?;
        let is_current = match record.state {
            Staged => !old.contains(member),
            Fenced => old.contains(member),
            state => state == Serving,
        };
        require(is_current, "a new replica has no current copy")?;
    }
    // The store may have elected the outgoing replica since the fence.
    if let [owner, _, ..] = &tx.store.replicas(slot).to_vec()[..]
        && !new.contains(owner)
    {
        let destination = tx.destination();
        let record = raise(tx.store.record(owner, slot), token)?;
        (record.state, record.destination, record.learner) = (Fenced, Some(destination), None);
    }
    for member in new {
        let record = tx.store.record(member, slot);
        record.serve();
        (record.activation, record.replicas) = (Some(token), new.clone());
    }
    Ok(())
}

fn retain(tx: &mut Transaction<'_>) -> Result {
    let Some(source) = &tx.task.source else {
        return Ok(());
    };
    match tx.lock(source) {
        Ok(record) => (record.state, record.changed) = (Retained, None),
        Err(Failure::Unreachable) => {}
        Err(failure) => return Err(failure),
    }
    Ok(())
}

fn activate_first(tx: &mut Transaction<'_>) -> Result {
    raise_all(tx)?;
    let (task, member) = (tx.task, tx.subject());
    let name = tx.connect(member)?;
    let mut node = tx.store.node(&name).clone();
    node.identity = Some(member.clone());
    for (slot, record) in (0..).zip(&mut node.slots) {
        let group = task.groups.iter().find(|group| group.slots.contains(&slot));
        if task.origin == "bootstrap" {
            require(
                matches!(record.state, Absent | Serving),
                "the store has moved slots",
            )?;
            require(
                group.is_some() || record.rows.is_empty(),
                "the store has rows of other slots",
            )?;
            record.state = Absent;
        }
        if let Some(Group { new, .. }) = group {
            let owner = record.replicas.first();
            require(
                owner.is_none_or(|it| !new[1..].contains(it)),
                "the store has elected another owner",
            )?;
            record.serve();
            (record.activation, record.replicas) = (Some(task.token), new.clone());
        } else if record.is_replica() {
            (record.state, record.changed, record.learner) = (Retained, None, None);
        }
    }
    *tx.store.node(&name) = node;
    // Otherwise an election could pass an old fence to a replica that is already activated.
    for Group { slots, new, .. } in &task.groups {
        for slot in slots {
            let owner = tx.store.record(&new[0], *slot);
            if owner.is_replica() {
                owner.serve();
            }
        }
    }
    Ok(())
}
