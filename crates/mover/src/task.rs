//! A task and its result, in the form that a program reads and writes as JSON.

use std::fmt;

use annulus_proto::v1;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The longest cursor or error that the servers keep.
pub(crate) const MAX_TEXT_BYTES: usize = 1_024;

/// Orders all claims of a ring. A member refuses a token below the one that it has stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Token {
    /// The ring's generation.
    pub generation: u64,
    /// Rises with every claim.
    pub counter: u64,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.counter)
    }
}

impl From<v1::MoveToken> for Token {
    fn from(token: v1::MoveToken) -> Self {
        Self {
            generation: token.generation,
            counter: token.counter,
        }
    }
}

impl From<Token> for v1::MoveToken {
    fn from(token: Token) -> Self {
        Self {
            generation: token.generation,
            counter: token.counter,
        }
    }
}

/// What a task must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskKind {
    /// Track the source's changes, and replace the incoming copy.
    Copy,
    /// Apply the tracked changes, and verify the incoming copy.
    CatchUp,
    /// Stop the source, and apply and verify its last changes.
    Fence,
    /// Serve on the old set again, and keep tracking changes.
    Unfence,
    /// Serve on the new set.
    Activate,
    /// Serve on the old set, and stop tracking changes.
    Cancel,
    /// Remove a copy that does not serve.
    Delete,
    /// Raise the target's tokens, and report its records.
    Survey,
}

impl TaskKind {
    /// Whether slots may be unavailable until this task is done.
    pub(crate) fn restores_service(self) -> bool {
        matches!(self, Self::Unfence | Self::Activate | Self::Cancel)
    }

    /// The name in protobuf, in JSON and on a program's command line.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::CatchUp => "catch_up",
            Self::Fence => "fence",
            Self::Unfence => "unfence",
            Self::Activate => "activate",
            Self::Cancel => "cancel",
            Self::Delete => "delete",
            Self::Survey => "survey",
        }
    }
}

impl fmt::Display for TaskKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// What created a task's move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// A change of membership or placement.
    Transition,
    /// The ring's bootstrap.
    Bootstrap,
    /// A recovery.
    Recovery,
}

/// A member that a task names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its name.
    pub node: String,
    /// Its store, as `HOST:PORT`.
    pub address: String,
    /// Its zone.
    pub zone: String,
    /// Whether it is declared dead and stopped. The task must not need it then.
    pub dead: bool,
}

impl From<v1::move_task::Member> for Member {
    fn from(member: v1::move_task::Member) -> Self {
        Self {
            node: member.node,
            address: member.address,
            zone: member.zone,
            dead: member.dead,
        }
    }
}

/// Slots with the same replica sets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The slots, sorted.
    pub slots: Vec<u32>,
    /// The set before the switch, owner first.
    pub old: Vec<String>,
    /// The set after the switch, owner first.
    pub new: Vec<String>,
}

/// One step of a move, under one token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// What to do.
    #[serde(rename = "task")]
    pub kind: TaskKind,
    /// What created the move.
    pub origin: Origin,
    /// The cluster's ID, in 32 hex digits.
    pub cluster: String,
    /// The ring's name.
    pub ring: String,
    /// The move's ID.
    #[serde(rename = "move")]
    pub move_id: u64,
    /// The claim's token.
    pub token: Token,
    /// The ring's current epoch. In an activation, it includes the switch.
    pub epoch: u64,
    /// The outgoing member. In a deletion, the member that has the copy.
    pub source: Option<Member>,
    /// The incoming member, or the member of a survey or first activation.
    pub target: Option<Member>,
    /// All slots of the groups, sorted.
    pub slots: Vec<u32>,
    /// The slots' replica sets.
    pub groups: Vec<Group>,
    /// Every member that the task names.
    pub members: Vec<Member>,
    /// What the move's previous task passed on.
    pub cursor: String,
    /// How long the claim lasts without a renewal, in ms.
    pub lease_ms: u64,
    /// The ring has `2^slot_bits` slots.
    pub slot_bits: u32,
    /// The name of the ring's hash function.
    pub hash: String,
    /// The hash function's seed.
    pub seed: u64,
    /// Whether only the `{tag}` of a key is hashed.
    pub hash_tags: bool,
    /// The ring's replication factor.
    pub rf: u32,
}

/// A task that this version cannot read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the servers sent a task with {0}; upgrade the mover")]
pub struct InvalidTask(String);

impl TryFrom<v1::MoveTask> for Task {
    type Error = InvalidTask;

    fn try_from(task: v1::MoveTask) -> Result<Self, InvalidTask> {
        let token = task
            .token
            .ok_or_else(|| InvalidTask("no token".to_owned()))?;
        let group = |group: v1::move_task::Group| Group {
            slots: group.slots,
            old: group.old,
            new: group.new,
        };
        Ok(Self {
            kind: variant("name", &task.task)?,
            origin: variant("origin", &task.origin)?,
            cluster: task.cluster,
            ring: task.ring,
            move_id: task.r#move,
            token: token.into(),
            epoch: task.epoch,
            source: task.source.map(Member::from),
            target: task.target.map(Member::from),
            slots: task.slots,
            groups: task.groups.into_iter().map(group).collect(),
            members: task.members.into_iter().map(Member::from).collect(),
            cursor: task.cursor,
            lease_ms: task.lease_ms,
            slot_bits: task.slot_bits,
            hash: task.hash,
            seed: task.seed,
            hash_tags: task.hash_tags,
            rf: task.rf,
        })
    }
}

fn variant<T: DeserializeOwned>(field: &str, name: &str) -> Result<T, InvalidTask> {
    serde_json::from_value(name.into())
        .map_err(|_| InvalidTask(format!("the unknown {field} {name:?}")))
}

/// What a completed task reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Output {
    /// For the move's next task; at most 1,024 bytes. `None` keeps the previous cursor.
    pub cursor: Option<String>,
    /// The records that a survey found.
    pub entries: Vec<SurveyEntry>,
}

impl Output {
    pub(crate) fn checked(self) -> Result<Self, TaskError> {
        match self.cursor.as_ref().map_or(0, String::len) {
            ..=MAX_TEXT_BYTES => Ok(self),
            bytes => Err(TaskError::new(format!(
                "the cursor has {bytes} bytes, and the limit is {MAX_TEXT_BYTES}"
            ))),
        }
    }
}

/// Slots for which a member has equal records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SurveyEntry {
    /// The slots.
    pub slots: Vec<u32>,
    /// `serving`, `fenced`, `staged`, `retained` or `absent`.
    pub state: String,
    /// The token of the last task that activated the slots on this member.
    pub activation: Option<Token>,
    /// The member for which the slots were last fenced, or empty.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub to_node: String,
    /// That member's address, or empty.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub to_address: String,
    /// With several replicas: the current set, owner first.
    #[serde(default, deserialize_with = "null_as_empty")]
    pub replicas: Vec<String>,
}

fn null_as_empty<'de, D, T>(from: D) -> Result<T, D::Error>
where
    D: serde::Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::<T>::deserialize(from)?.unwrap_or_default())
}

impl From<SurveyEntry> for v1::member_survey::Entry {
    fn from(entry: SurveyEntry) -> Self {
        Self {
            slots: entry.slots,
            state: entry.state,
            activation: entry.activation.map(Into::into),
            to_node: entry.to_node,
            to_address: entry.to_address,
            replicas: entry.replicas,
        }
    }
}

/// Why a task failed. It may have done any part of its work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct TaskError {
    /// For the operator. The servers keep 1,024 bytes.
    pub message: String,
    /// Whether a catch-up or fence found that the incoming copy must be replaced.
    pub copy_again: bool,
    /// The higher token for which a member refused the task.
    pub stored_token: Option<Token>,
}

impl TaskError {
    /// A failure after which the task is retried.
    pub fn new(message: impl fmt::Display) -> Self {
        Self {
            message: message.to_string(),
            copy_again: false,
            stored_token: None,
        }
    }
}

/// The first `max_bytes` of `text`, with one space for each run of white space and control characters.
pub(crate) fn one_line(text: &str, max_bytes: usize) -> String {
    let text = text.replace(char::is_control, " ");
    let mut line = Vec::from_iter(text.split_whitespace()).join(" ");
    while line.len() > max_bytes {
        line.pop();
    }
    line
}
