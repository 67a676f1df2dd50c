//! Compares a ring file with a ring. Nothing here does I/O.

use std::fmt::Display;

use annulus_membership::{
    LIVENESS_MS, Liveness, MIN_AUTO_REMOVE_MS, MIN_REASSIGN_MS, Mode as RingMode, Operation,
};
use annulus_proto::{
    risk::Risk,
    v1::{self, ProjectedMember, planned_change::Change},
};
use annulus_ring::{
    NodeId, Replication, ReplicationError, RingKind, Strategy, strategy::DEFAULT_TOKENS,
};
use serde::Serialize;

use super::{
    external::declarations,
    file::{Limit, Member, RingFile, Time, similar},
};
use crate::{
    commands::{
        plan::projection::{Projection, as_member},
        ring::{REMOVAL_LOSES_STATE, create::EXCLUSIVE_WINDOW_MS},
    },
    exit::{Failure, Result},
    input::{
        accept::Found,
        balance::{DEFAULT_ROUND_MS, Measure, Mode},
    },
    output::{
        labels::labels,
        render::{commas, or_dash},
        views::ChangeKind,
    },
};

/// The longest soak, grace period or warm-up that the servers accept: 100 years.
const MAX_RETENTION_MS: u64 = 100 * 365 * 86_400_000;
const CORRECT_FILE: &str = "correct the file";

/// What must happen for a ring to match its file.
#[derive(Debug, Default)]
pub struct Difference {
    /// Everything that differs, for display.
    pub lines: Vec<Line>,
    /// The nodes that an external ring must declare first.
    pub declarations: Vec<v1::DeclareNodeRequest>,
    /// The initial members, if the ring must be bootstrapped.
    pub bootstrap: Vec<NodeId>,
    /// The changes that move data, in an order in which each is valid after the earlier ones.
    pub changes: Vec<Change>,
    /// The times that differ.
    pub times: Times,
    /// The warm-up's time limit and hit ratio, if either differs.
    pub warm_up: Option<(Limit, u32)>,
    /// The balancer's mode and round length, if any of its settings differs.
    pub balance: Option<(Mode, Time)>,
    /// What the balancer evens out, if that differs.
    pub balance_by: Option<Measure>,
    /// Whether nodes may join and drain themselves, if that differs.
    pub self_service: Option<bool>,
    /// The members that lose all their slots. Each needs `--allow-drain`.
    pub vacated: Vec<String>,
    /// The consequences that need `--accept`.
    pub risks: Found,
}

/// The settings that change at once, without a transition.
#[derive(Debug, Default, PartialEq)]
pub struct Times {
    pub soak: Option<Time>,
    pub grace: Option<Time>,
    pub suspect_after: Option<Time>,
    pub down_after: Option<Time>,
    pub auto_remove: Option<Limit>,
}

labels! {
    /// What resolves a difference.
    pub enum Action {
        Create = "create",
        Declare = "declare",
        Bootstrap = "bootstrap",
        Set = "set",
        Join = "join",
        Zone = "zone",
        Weight = "weight",
        Drain = "drain",
    }
}

/// One difference.
#[derive(Clone, Debug, Serialize)]
pub struct Line {
    pub action: Action,
    /// The ring, setting or node.
    pub name: String,
    pub from: Option<String>,
    pub to: Option<String>,
}

impl Difference {
    fn add(&mut self, action: Action, name: impl Display) {
        self.lines.push(Line {
            action,
            name: name.to_string(),
            from: None,
            to: None,
        });
    }

    /// Records and returns `to` if it is given and differs from `from`.
    fn changed<T: PartialEq + Display>(
        &mut self,
        action: Action,
        name: impl Display,
        from: Option<T>,
        to: Option<T>,
    ) -> Option<T> {
        let to = to.filter(|to| Some(to) != from.as_ref())?;
        self.lines.push(Line {
            action,
            name: name.to_string(),
            from: from.map(|from| from.to_string()),
            to: Some(to.to_string()),
        });
        Some(to)
    }

    fn declare(&mut self, requests: Vec<v1::DeclareNodeRequest>) {
        for request in &requests {
            self.changed(Action::Declare, &request.node, None, Some(&request.address));
        }
        self.declarations = requests;
    }

    /// The member that `node` would be after its pending declaration.
    fn declared(&self, node: &str) -> Option<ProjectedMember> {
        let request = self
            .declarations
            .iter()
            .find(|declaration| declaration.node == node)?;
        Some(ProjectedMember {
            node: node.to_owned(),
            zone: request.zone.clone(),
            weight: request.weight?,
        })
    }

    fn bootstrap_with(&mut self, members: &[Member], rf: u8) {
        for member in members {
            self.add(Action::Bootstrap, &member.node);
            self.bootstrap.push(member.node.clone());
        }
        let count = members.len();
        if (1..usize::from(rf)).contains(&count) {
            let risk = format!("the ring would start with {count} node(s) for rf {rf}");
            self.risks.add(Risk::FewerReplicas, [risk]);
        }
    }

    fn check_removal(&mut self, file: &RingFile, found: &RingFile, rf: u8) {
        let is_on = |limit: Option<Limit>| limit.is_some_and(|limit| limit.0.is_some());
        let turns_on = is_on(file.auto_remove) && !is_on(found.auto_remove);
        if turns_on && found.mode().kind() == RingKind::Cache && rf == 1 {
            let loss =
                format!("auto_remove removes dead nodes without asking; {REMOVAL_LOSES_STATE}");
            self.risks.add(Risk::AutoRemove, [loss]);
        }
    }

    fn check_quorums(&mut self, to: Replication, window: Option<Limit>) -> Result {
        let has_window = window.is_some_and(|window| window.0.is_some());
        match to.check() {
            Err(error @ ReplicationError::OutOfRange { .. }) => {
                return Err(Failure::usage(error, CORRECT_FILE));
            }
            Err(ReplicationError::NoMajority { .. }) if has_window => {}
            Err(error) => self.risks.add(Risk::WeakQuorums, [error.to_string()]),
            Ok(()) => {}
        }
        Ok(())
    }

    /// `layout` and `rf` are those that the ring will have.
    fn compare_balance(
        &mut self,
        file: &RingFile,
        found: &RingFile,
        layout: &str,
        rf: u8,
    ) -> Result {
        let mode = found.balance.unwrap_or(Mode::Off);
        let every = found.balance_every.unwrap_or(Time(DEFAULT_ROUND_MS));
        let new_mode = self.changed(Action::Set, "balance", Some(mode), file.balance);
        let new_every = self.changed(
            Action::Set,
            "balance_every",
            Some(every),
            file.balance_every,
        );
        let by = found.balance_by.unwrap_or_default();
        self.balance_by = self.changed(Action::Set, "balance_by", Some(by), file.balance_by);
        if new_mode.is_none() && new_every.is_none() && self.balance_by.is_none() {
            return Ok(());
        }
        let mode = new_mode.unwrap_or(mode);
        self.balance = Some((mode, new_every.unwrap_or(every)));
        // The servers would refuse these too, but only after the file's other changes have begun.
        let kind = found.mode();
        let supports = |by: Measure| {
            kind.first_level(Operation::Balance(by.into()), rf)
                .is_some()
        };
        let is_external = kind == RingMode::External;
        let warms_up = (file.warm_up.or(found.warm_up)).is_some_and(|limit| limit.0.is_some());
        let lacks_warm_up = kind == RingMode::Cache && rf == 1 && !warms_up;
        if let Some(by @ (Measure::Bytes | Measure::Keys)) = self.balance_by
            && !is_external
            && !supports(by)
        {
            let rings = match by {
                Measure::Bytes => "a Redis ring or an external ring",
                _ => "a Redis ring",
            };
            let message = format!("balance_by = \"{by}\" needs {rings} with rf 1");
            return Err(Failure::rejected("CannotBalance", &message, CORRECT_FILE));
        }
        let needs = match mode {
            _ if is_external && !supports(self.balance_by.unwrap_or(by)) => {
                "balance_by = \"bytes\" and rf 1 on an external ring".to_owned()
            }
            Mode::Off => return Ok(()),
            _ if layout != Strategy::Slots.name() => format!("the slots layout, not {layout}"),
            _ if !is_external && (lacks_warm_up || !supports(Measure::Requests)) => {
                "an rf above 1, a cache with a warm-up, or an exclusive ring".to_owned()
            }
            _ => return Ok(()),
        };
        let message = format!("balance = \"{mode}\" needs {needs}");
        Err(Failure::rejected("CannotBalance", &message, CORRECT_FILE))
    }

    fn compare_warm_up(&mut self, file: &RingFile, found: &RingFile) -> Result {
        let limit = file.warm_up.or(found.warm_up).unwrap_or(Limit(None));
        let ratio = file.hit_ratio.or(limit.0.and(found.hit_ratio)).unwrap_or(0);
        let new_limit = self.changed(Action::Set, "warm_up", found.warm_up, Some(limit));
        let new_ratio = self.changed(Action::Set, "hit_ratio", found.hit_ratio, Some(ratio));
        if new_limit.is_none() && new_ratio.is_none() {
            return Ok(());
        }
        self.warm_up = Some((limit, ratio));
        let problem = if !found.mode().capabilities().warms_up {
            "warm_up and hit_ratio apply only to cache rings".to_owned()
        } else if found.is_exclusive() && (limit.0.is_none() || ratio > 0) {
            "an exclusive ring needs a warm_up, and takes no hit_ratio".to_owned()
        } else if limit.0.is_none() && ratio > 0 {
            "hit_ratio needs warm_up".to_owned()
        } else if ratio > 1_000 {
            format!("hit_ratio is {ratio}, expected at most 1000")
        } else if limit.0 > Some(MAX_RETENTION_MS) {
            format!("warm_up must be at most {}", Time(MAX_RETENTION_MS))
        } else {
            return Ok(());
        };
        Err(Failure::refused(problem, CORRECT_FILE))
    }

    fn compare_self_service(&mut self, file: &RingFile, found: Option<bool>) {
        let allowed = Some(found.unwrap_or(false));
        self.self_service = self.changed(Action::Set, "self_service", allowed, file.self_service);
    }

    fn compare_times(&mut self, file: &RingFile, found: &RingFile) -> Result {
        let mut set = |key: &str, from: Option<Time>, to| self.changed(Action::Set, key, from, to);
        let soak = set("soak", found.soak, file.soak);
        let grace = set("grace", found.grace, file.grace);
        let defaults = Liveness::default();
        let now = Liveness {
            suspect_ms: (found.suspect_after).map_or(defaults.suspect_ms, |time| time.0),
            down_ms: found.down_after.map_or(defaults.down_ms, |time| time.0),
        };
        let ms = |time: Option<Time>| time.map(|time| time.0);
        let then = now.with(ms(file.suspect_after), ms(file.down_after));
        let (suspect, down) = (Time(then.suspect_ms), Time(then.down_ms));
        let suspect_after = set("suspect_after", Some(Time(now.suspect_ms)), Some(suspect));
        let down_after = set("down_after", Some(Time(now.down_ms)), Some(down));
        let auto_remove = self.changed(
            Action::Set,
            "auto_remove",
            found.auto_remove,
            file.auto_remove,
        );
        self.times = Times {
            soak,
            grace,
            suspect_after,
            down_after,
            auto_remove,
        };
        let (least, most) = (Time(*LIVENESS_MS.start()), Time(*LIVENESS_MS.end()));
        let least_removal_ms = if found.mode().kind() == RingKind::Cache {
            MIN_REASSIGN_MS
        } else {
            MIN_AUTO_REMOVE_MS
        };
        let problem = if ![least.0, suspect.0, down.0, most.0].is_sorted() {
            format!(
                "suspect_after is {suspect} and down_after is {down}, expected \
                 {least} <= suspect_after <= down_after <= {most}"
            )
        } else if let Some(Limit(Some(ms))) = auto_remove
            && ms < least_removal_ms
        {
            let (found, least) = (Time(ms), Time(least_removal_ms));
            format!("auto_remove is {found}, expected at least {least} or \"off\"")
        } else if ms(soak).max(ms(grace)) > Some(MAX_RETENTION_MS) {
            format!("soak and grace must be at most {}", Time(MAX_RETENTION_MS))
        } else {
            return Ok(());
        };
        Err(Failure::usage(problem, CORRECT_FILE))
    }
}

/// The quorums for `rf`. Those that the file omits are the defaults of `ring create`.
fn quorums(file: &RingFile, rf: u8) -> Replication {
    let w = file.w.unwrap_or(rf / 2 + 1);
    let r = file.r.unwrap_or(rf.saturating_sub(w).saturating_add(1));
    Replication { rf, w, r }
}

/// The token count for `layout`.
fn token_count(file: &RingFile, layout: &str, found: Option<u32>) -> Result<Option<u32>> {
    match (layout, file.tokens) {
        ("tokens", count) => Ok(Some(count.or(found).unwrap_or(DEFAULT_TOKENS))),
        (_, None) => Ok(None),
        (_, Some(_)) => Err(Failure::usage(
            format!("the file sets tokens, but the {layout} layout has none"),
            "remove the key, or set layout = \"tokens\"",
        )),
    }
}

/// The request that creates the file's ring, and what else a missing ring needs.
pub fn creation(file: &RingFile, accept: bool) -> Result<(v1::CreateRingRequest, Difference)> {
    let file = &file.for_new_ring();
    if file.redis == Some(true) && file.stop_when_isolated == Some(true) {
        let problem =
            "stop_when_isolated cannot stop Redis servers, because clients reach them directly";
        return Err(Failure::usage(problem, CORRECT_FILE));
    }
    let mut difference = Difference::default();
    difference.add(Action::Create, &file.ring);
    let external = file.is_external();
    difference.declare(declarations(file, external, &[])?);
    let layout = file.layout.as_deref().unwrap_or(Strategy::Slots.name());
    let exclusive = file.is_exclusive();
    let kind = file
        .kind
        .as_deref()
        .or(exclusive.then_some(RingKind::Cache.as_str()));
    let window_ms = file.safety_window.and_then(|limit| limit.0);
    let default_rf = if exclusive || external || layout == Strategy::Jump.name() {
        1
    } else {
        3
    };
    let replication = quorums(file, file.rf.unwrap_or(default_rf));
    difference.check_quorums(replication, file.safety_window)?;
    if !file.mode().capabilities().protects_writes {
        // A new cache may have weak quorums.
        difference.risks = Found::default();
    }
    difference.bootstrap_with(file.listed(), replication.rf);
    let created = RingFile {
        suspect_after: None,
        down_after: None,
        auto_remove: Some(Limit(None)),
        balance: None,
        balance_every: None,
        balance_by: None,
        ..file.clone()
    };
    difference.compare_times(file, &created)?;
    difference.check_removal(file, &created, replication.rf);
    difference.compare_self_service(file, None);
    difference.compare_balance(file, &created, layout, replication.rf)?;
    let hit_ratio_permille = file.hit_ratio.unwrap_or(0);
    let warm_up = file.warm_up.and_then(|limit| limit.0);
    if hit_ratio_permille > 0 && warm_up.is_none() {
        return Err(Failure::usage("hit_ratio needs warm_up", CORRECT_FILE));
    }
    let request = v1::CreateRingRequest {
        request_id: Default::default(),
        ring: file.ring.to_string(),
        slot_bits: file.slot_bits.unwrap_or(0),
        rf: replication.rf.into(),
        w: replication.w.into(),
        r: replication.r.into(),
        hash: file.hash.clone().unwrap_or_default(),
        seed: file.seed.unwrap_or_default().0,
        hash_tags: Some(file.hash_tags.unwrap_or(false)),
        soak_ms: file.soak.map(|time| time.0),
        grace_ms: file.grace.map(|time| time.0),
        accept,
        kind: kind.unwrap_or_default().to_owned(),
        exclusive,
        external,
        recover: false,
        warm_up: warm_up.map(|limit_ms| v1::WarmUp {
            limit_ms: Some(limit_ms),
            hit_ratio_permille,
        }),
        serve_when_isolated: file.stop_when_isolated.map(|stops| !stops),
        safety_window_ms: window_ms.or(exclusive.then_some(EXCLUSIVE_WINDOW_MS)),
        layout: layout.to_owned(),
        tokens: token_count(file, layout, None)?,
    };
    Ok((request, difference))
}

/// Compares only `self_service`, which needs no node to have registered.
pub fn self_service(file: &RingFile, ring: &Projection) -> Difference {
    let mut difference = Difference::default();
    difference.compare_self_service(file, ring.self_service);
    difference
}

/// Compares `file` with an existing ring. `accept` is copied into the changes that take it.
///
/// # Errors
/// The file is invalid for this ring, or asks for something that `apply` does not do.
pub fn compare(file: &RingFile, ring: &Projection, accept: bool) -> Result<Difference> {
    let found = RingFile::of(&file.ring, ring);
    check_fixed(file, &found)?;
    let mut difference = Difference::default();
    let mut requests = declarations(file, found.is_external(), &ring.view.nodes)?;
    // A node whose join is queued changes its zone or weight as a member does.
    requests.retain(|declaration| ring.member(&declaration.node).is_none());
    difference.declare(requests);
    difference.compare_warm_up(file, &found)?;
    difference.compare_times(file, &found)?;
    difference.compare_self_service(file, found.self_service);

    let name = file.layout.as_ref().unwrap_or(&ring.next.layout);
    let tokens = token_count(file, name, found.tokens)?;
    let renamed = difference.changed(Action::Set, "layout", found.layout.as_ref(), Some(name));
    let recounted = difference.changed(Action::Set, "tokens", found.tokens, tokens);
    let mut layout = (renamed.is_some() || recounted.is_some()).then(|| {
        let layout = name.clone();
        Change::Layout(v1::PlannedLayout { layout, tokens })
    });

    let from = Replication {
        rf: found.rf.unwrap_or(0),
        w: found.w.unwrap_or(0),
        r: found.r.unwrap_or(0),
    };
    let to = match file.rf.filter(|rf| *rf != from.rf) {
        Some(rf) => quorums(file, rf),
        None => Replication {
            rf: from.rf,
            w: file.w.unwrap_or(from.w),
            r: file.r.unwrap_or(from.r),
        },
    };
    difference.changed(Action::Set, "rf", Some(from.rf), Some(to.rf));
    difference.changed(Action::Set, "w", Some(from.w), Some(to.w));
    difference.changed(Action::Set, "r", Some(from.r), Some(to.r));
    difference.compare_balance(file, &found, name, to.rf)?;
    if to != from {
        // A safety window excuses only the quorums that the ring already has, or was created with.
        let window = found.safety_window.filter(|_| from.check().is_err());
        difference.check_quorums(to, window)?;
    }
    if to.rf < from.rf {
        let risk = format!("rf would fall from {} to {}", from.rf, to.rf);
        difference.risks.add(Risk::FewerReplicas, [risk]);
    }
    difference.check_removal(file, &found, to.rf);
    let replication = (to != from).then(|| {
        let [rf, w, r] = [to.rf, to.w, to.r].map(u32::from);
        Change::Replication(v1::PlannedReplication { rf, w, r, accept })
    });

    let mut moves = Moves::default();
    if let Some(members) = &file.members {
        if !ring.view.founded {
            difference.bootstrap_with(members, from.rf);
        }
        moves = compare_members(members, ring, to.rf, accept, &mut difference)?;
    }
    if !ring.view.founded && difference.bootstrap.is_empty() && (layout.is_some() || to != from) {
        return Err(Failure::rejected(
            "NotFounded",
            "the layout and the replication can change only once the ring is bootstrapped",
            "list the members in the file",
        ));
    }
    // Jump allows neither weights nor replicas, so a ring leaves it first and enters it last.
    let changes = &mut difference.changes;
    changes.extend(layout.take_if(|_| name != Strategy::Jump.name()));
    changes.extend(moves.adding);
    changes.extend(replication);
    changes.extend(moves.removing);
    changes.extend(moves.after_joins);
    changes.extend(layout);
    Ok(difference)
}

/// Rejects a difference in a setting that is fixed, or whose change stops the ring.
fn check_fixed(file: &RingFile, found: &RingFile) -> Result {
    fn same<T: PartialEq + Display>(
        key: &str,
        file: &Option<T>,
        found: &Option<T>,
        is_fixed: bool,
    ) -> Result {
        let Some(to) = file.as_ref().filter(|_| file != found) else {
            return Ok(());
        };
        let next = match key {
            _ if is_fixed => {
                "correct the file; an external or exclusive ring keeps this setting".to_owned()
            }
            "hash" => format!("correct the file, or run `annulus ring convert RING --hash {to}`"),
            "seed" => format!("correct the file, or run `annulus ring convert RING --seed {to}`"),
            "slot_bits" => "correct the file; `annulus ring convert RING --double` adds one bit, \
                            and no command removes one"
                .to_owned(),
            _ => "correct the file; this setting is fixed when a ring is created".to_owned(),
        };
        let found = or_dash(found.as_ref());
        let message = format!("apply does not change {key}: the ring has {found}, the file {to}");
        Err(Failure::refused(message, next))
    }
    let is_fixed = found.is_exclusive() || found.is_external();
    same("external", &file.external, &found.external, false)?;
    same("exclusive", &file.exclusive, &found.exclusive, is_fixed)?;
    if found.is_external() {
        same("w", &file.w, &found.w, is_fixed)?;
        same("r", &file.r, &found.r, is_fixed)?;
    }
    if is_fixed {
        same("rf", &file.rf, &found.rf, is_fixed)?;
    }
    same("kind", &file.kind, &found.kind, is_fixed)?;
    same("slot_bits", &file.slot_bits, &found.slot_bits, is_fixed)?;
    same("hash", &file.hash, &found.hash, is_fixed)?;
    same("seed", &file.seed, &found.seed, is_fixed)?;
    same("hash_tags", &file.hash_tags, &found.hash_tags, is_fixed)?;
    same(
        "safety_window",
        &file.safety_window,
        &found.safety_window,
        is_fixed,
    )?;
    let stops = &file.stop_when_isolated;
    same(
        "stop_when_isolated",
        stops,
        &found.stop_when_isolated,
        is_fixed,
    )
}

/// The changes of members, grouped by their place in the order.
#[derive(Default)]
struct Moves {
    /// Joins, zones and nonzero weights, which a higher rf may depend on.
    adding: Vec<Change>,
    /// Drains and zero weights, which may depend on a lower rf.
    removing: Vec<Change>,
    /// Weights of joining nodes, which cannot share a transition with the join.
    after_joins: Vec<Change>,
}

fn compare_members(
    members: &[Member],
    ring: &Projection,
    rf: u8,
    accept: bool,
    difference: &mut Difference,
) -> Result<Moves> {
    let founded = ring.view.founded;
    let (mut moves, mut updates, mut after) = (Moves::default(), Vec::new(), Vec::new());
    for member in members {
        let node = member.node.to_string();
        let existing = ring.member(&node).filter(|_| founded);
        let mut known = match existing.cloned().or_else(|| difference.declared(&node)) {
            Some(known) => known,
            None => newcomer(member, members, ring)?,
        };
        let joins = existing.is_none() && founded;
        // A single initial member keeps all of its keys.
        if joins || (!founded && members.len() > 1) {
            difference
                .risks
                .add(Risk::ForeignKeys, ring.deletion(&node));
        }
        if joins {
            difference.add(Action::Join, &node);
            moves.adding.push(Change::Join(v1::PlannedJoin {
                node: node.clone(),
                ..v1::PlannedJoin::default()
            }));
        }
        let zone = member.zone.as_ref().map(ToString::to_string);
        if let Some(zone) = difference.changed(Action::Zone, &node, Some(known.zone.clone()), zone)
        {
            known.zone.clone_from(&zone);
            let node = node.clone();
            updates.push(Change::Zone(v1::PlannedZone { node, zone, accept }));
        }
        if let Some(weight) =
            difference.changed(Action::Weight, &node, Some(known.weight), member.weight)
        {
            known.weight = weight;
            if weight == 0 {
                difference.vacated.push(node.clone());
            }
            let group = match weight {
                _ if joins => &mut moves.after_joins,
                0 => &mut moves.removing,
                _ => &mut updates,
            };
            group.push(Change::Weight(v1::PlannedWeight {
                node,
                weight: Some(weight),
            }));
        }
        after.push(known);
    }
    moves.adding.extend(updates);
    let is_listed = |node: &str| members.iter().any(|member| member.node.as_str() == node);
    let missing: Vec<&String> = (ring.next.members.iter())
        .map(|member| &member.node)
        .filter(|node| !is_listed(node))
        .collect();
    if !founded && !missing.is_empty() {
        return Err(Failure::refused(
            format!(
                "the file does not list {}, whose join is recorded for the bootstrap",
                commas(missing)
            ),
            "correct the file, or abort the join; `annulus change list RING` shows its ID",
        ));
    }
    for node in &missing {
        difference.add(Action::Drain, node);
        difference.vacated.push((*node).clone());
    }
    // A jump ring can drain only its last bucket.
    let drains = missing.into_iter().rev().cloned();
    (moves.removing).extend(drains.map(|node| Change::Drain(v1::PlannedDrain { node })));
    if founded {
        difference
            .risks
            .add(Risk::EverySlot, ring.overloaded(&after, rf.into()));
    }
    Ok(moves)
}

/// The registration of a listed node that is not a member, if the node can join.
fn newcomer(member: &Member, members: &[Member], ring: &Projection) -> Result<ProjectedMember> {
    let node = member.node.as_str();
    let Some(known) = ring.node(node) else {
        let unlisted: Vec<&str> = (ring.view.nodes.iter())
            .map(|known| known.node.as_str())
            .filter(|known| members.iter().all(|member| member.node.as_str() != *known))
            .collect();
        let guess = similar(node, &unlisted).map(|name| format!("; did you mean {name}?"));
        return Err(Failure::rejected(
            "NotRegistered",
            &format!(
                "node {node} is not registered with ring {}{}",
                ring.view.ring,
                guess.unwrap_or_default()
            ),
            "start the node or correct the file; `annulus node list RING` lists the registered nodes",
        ));
    };
    if known.member {
        let mut leaving = ring.open_changes().filter(|change| change.node == node);
        let keep =
            leaving.find(|change| matches!(change.kind, ChangeKind::Drain | ChangeKind::Replace));
        let keep = keep.map(|change| {
            format!(
                "to keep it, run `annulus change abort RING {}`. Otherwise ",
                change.id
            )
        });
        return Err(Failure::rejected(
            "AlreadyDraining",
            &format!("the file lists {node}, which is leaving the ring"),
            &format!(
                "{}remove it from the file; it can join again, without its data, once \
                 `annulus node list RING` no longer lists it",
                keep.unwrap_or_default()
            ),
        ));
    }
    if let Some(zone) = &member.zone
        && zone.as_str() != known.zone
    {
        return Err(Failure::rejected(
            "ZoneDiffers",
            &format!(
                "node {node} registered in zone {}, but the file says {zone}",
                known.zone
            ),
            "correct the file, or start the node in that zone with an empty directory",
        ));
    }
    Ok(as_member(known))
}
