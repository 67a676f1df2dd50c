//! What a ring's layout allows, and the replica sets that it prescribes.

use annulus_ring::{
    List, Member, MemberState, NodeId, Placement, SlotChange, SlotTable, Snapshot, Step, Strategy,
    Weight, place,
    strategy::{MAX_RING_TOKENS, Node, StrategyError},
};

use super::modes::Operation;
use crate::{
    model::{Change, LayoutFault, Rejection, RingConfig, RingState},
    rules::{chain, expected::Expected, fold::Fold},
};

/// With fewer slots per node, rounding to slots adds about 20 % or more to the largest share.
pub(crate) const MIN_SLOTS_PER_NODE: usize = 64;

impl From<LayoutFault> for Rejection {
    fn from(reason: LayoutFault) -> Self {
        Self::UnsupportedByLayout { reason }
    }
}

impl From<StrategyError> for Rejection {
    fn from(error: StrategyError) -> Self {
        let limit = MAX_RING_TOKENS;
        match error {
            StrategyError::TokenCount(found) => LayoutFault::TokenCount(found).into(),
            StrategyError::TooManyPairs(found) => LayoutFault::RendezvousSize(found).into(),
            StrategyError::TooManyTokens(found) => Self::TooManyTokens { found, limit },
            other => Self::Assign(other.to_string()),
        }
    }
}

/// Checks that the strategy of `config` supports its other settings and members of these weights.
pub(crate) fn check(
    config: &RingConfig,
    weights: impl Iterator<Item = Weight> + Clone,
) -> Result<(), Rejection> {
    if config.strategy == Strategy::Jump {
        config
            .require(Operation::Layout(Strategy::Jump))
            .map_err(|_| LayoutFault::JumpReplicas)?;
        let (least, most) = (weights.clone().min(), weights.clone().max());
        if least != most || least == Some(Weight::ZERO) {
            return Err(LayoutFault::JumpWeights.into());
        }
    }
    Ok(config.strategy.check(config.slot_bits, weights)?)
}

/// Checks that the strategy supports `change`, which leads from `before` to `after`.
pub(crate) fn preflight(
    ring: &RingState,
    before: &Expected,
    change: &Change,
    after: &Expected,
) -> Result<(), Rejection> {
    let takes_pins =
        after.strategy.is_slots() && ring.config.strategy.is_slots() && ring.chain.is_none();
    match change {
        Change::Pin { .. } if !takes_pins => return Err(LayoutFault::Pins.into()),
        Change::Layout { .. } if !after.pins.is_empty() => return Err(LayoutFault::Pinned.into()),
        Change::Weight { .. } if after.strategy == Strategy::Jump => {
            return Err(LayoutFault::JumpWeights.into());
        }
        Change::Drain { .. } | Change::Remove { .. } | Change::DrainZone { .. } => {
            // Removing a node cannot exceed a size limit, so only the jump bucket order needs a check.
            return match before.buckets.last() {
                Some(last) if !before.buckets.starts_with(&after.buckets) => {
                    Err(LayoutFault::JumpMiddle { last: last.clone() }.into())
                }
                _ => Ok(()),
            };
        }
        _ => {}
    }
    let config = RingConfig {
        strategy: after.strategy,
        replication: after.replication,
        ..ring.config.clone()
    };
    check(&config, after.members.values().map(|(_, weight)| *weight))
}

/// Updates the jump buckets after `change` was applied to the rest of `expected`.
pub(crate) fn renumber(ring: &RingState, expected: &mut Expected, change: &Change) {
    let Expected {
        members,
        buckets,
        strategy,
        ..
    } = expected;
    if *strategy != Strategy::Jump {
        return buckets.clear();
    }
    match change {
        Change::Layout { .. } => {
            // Other strategies do not record the join order. Handles follow it until one is reused.
            *buckets = members.keys().cloned().collect();
            buckets.sort_by_key(|node| {
                ring.members
                    .get(node)
                    .map_or(u16::MAX, |member| member.handle.0)
            });
        }
        Change::Join { node, .. } => buckets.push(node.clone()),
        Change::Replace { node, by, .. } => {
            if let Some(bucket) = buckets.iter_mut().find(|bucket| *bucket == node) {
                bucket.clone_from(by);
            }
        }
        _ => {}
    }
    buckets.retain(|node| members.contains_key(node));
}

/// A warning, if 2^`bits` slots are too few to balance this many nodes.
pub(crate) fn too_few_slots(
    ring: &RingState,
    strategy: Strategy,
    bits: u8,
    nodes: usize,
) -> Option<String> {
    if ring.capabilities().has_movers {
        return super::external::too_few_slots(&ring.config, nodes);
    }
    let slots = 1_usize << bits;
    // The slots layout balances to within one slot, so one slot per node is enough.
    let needed = nodes
        * if strategy.is_slots() {
            1
        } else {
            MIN_SLOTS_PER_NODE
        };
    (slots < needed).then(|| {
        format!(
            "{slots} slots are too few to balance {nodes} nodes, which need at least {needed}; run \
             `annulus ring convert RING --double` until there are enough"
        )
    })
}

/// Orders `nodes` by jump bucket. Without buckets the order stays.
pub(crate) fn by_bucket(nodes: &mut [Node], buckets: &[NodeId]) {
    let numbers: std::collections::BTreeMap<_, _> = buckets.iter().zip(0_u32..).collect();
    nodes.sort_by_key(|node| numbers.get(&node.node_id).copied());
}

impl Fold {
    /// The ring's layout once the changes are done.
    pub(crate) fn strategy(&self, ring: &RingState) -> Strategy {
        self.afterwards.strategy.unwrap_or(ring.config.strategy)
    }

    /// Whether the layout fixes the final table regardless of the current one. Reaching it may need a
    /// chain.
    pub(crate) fn is_prescribed(&self, ring: &RingState) -> bool {
        !self.strategy(ring).is_slots() || chain::origin(ring).is_some()
    }

    /// The slots whose replica sets differ from the prescribed table.
    pub(crate) fn prescribed_target(&self, ring: &RingState) -> Result<Vec<SlotChange>, Rejection> {
        let (config, strategy) = (&ring.config, self.strategy(ring));
        let rf = self.afterwards.replication.unwrap_or(config.replication).rf;
        let table = match chain::origin(ring).filter(|_| strategy.is_slots()) {
            Some(origin) => {
                let rules = place::Rules {
                    rf: Some(rf),
                    ..Default::default()
                };
                place::assign(origin, &self.candidates, &rules)?.table
            }
            None => {
                let holders = crate::rules::planning::holders(ring, self);
                let mut nodes: Vec<Node> = holders.iter().map(Node::from).collect();
                by_bucket(
                    &mut nodes,
                    self.afterwards.buckets.as_ref().unwrap_or(&ring.buckets),
                );
                strategy.table(config.seed, config.slot_bits, rf, &nodes)?
            }
        };
        let all_change = self.requorum(ring).is_some();
        let changes = table.slots().filter_map(|slot| {
            let (old, new) = (ring.slots.list(slot), table.list(slot));
            let same = old.len() == new.len() && new.iter().all(|node| old.contains(node));
            (all_change || !same).then(|| chain::with_holder_first(ring, slot, List::from(new)))
        });
        Ok(changes.collect())
    }
}

/// Each slot's preferred owner, recomputed only when its inputs change.
#[derive(Clone, Debug, Default)]
pub(crate) struct PreferredOwners {
    inputs: Option<(RingConfig, Vec<Node>)>,
    table: Option<SlotTable>,
}

impl PreferredOwners {
    /// A table with one node per slot. `None` for the `slots` layout, which balances owners instead.
    pub(crate) fn of(&mut self, ring: &RingState) -> Option<&SlotTable> {
        let config = &ring.config;
        if config.strategy.is_slots() {
            return None;
        }
        let staying = ring
            .members
            .values()
            .filter(|member| member.state != MemberState::Draining);
        let mut nodes: Vec<Node> = staying.map(Node::from).collect();
        by_bucket(&mut nodes, &ring.buckets);
        let inputs = (config.clone(), nodes);
        if self.inputs.as_ref() != Some(&inputs) {
            self.table = config
                .strategy
                .table(config.seed, config.slot_bits, 1, &inputs.1)
                .ok();
            self.inputs = Some(inputs);
        }
        self.table.as_ref()
    }
}

impl RingState {
    /// The strategy, tokens, buckets and services of the ring's snapshot. O(tokens x log tokens).
    #[must_use]
    pub fn placement(&self) -> Placement {
        self.placement_after(None)
    }

    /// The same result as [`Self::placement`]. Tokens are copied from the ring's `previous` epoch where possible.
    #[must_use]
    pub fn placement_after(&self, previous: Option<(&Snapshot, &Placement)>) -> Placement {
        let strategy = self.config.strategy;
        let mut placement = Placement::default();
        placement.strategy = strategy;
        placement.services = self.services();
        placement.buckets = self.buckets.iter().cloned().zip(0..).collect();
        placement.finished_slots = self.external.finished.len();
        let received = self.external.received.iter();
        placement.received = received
            .filter(|(node, _)| self.members.contains_key(*node))
            .map(|(node, fence)| (node.clone(), (fence.generation, fence.counter)))
            .collect();
        if !matches!(strategy, Strategy::Tokens { .. }) {
            return placement;
        }
        let known_tokens = |member: &Member| {
            let (snapshot, before) = previous?;
            let was = snapshot.member(&member.node_id)?;
            // A member that was joining may have had the tokens of another layout.
            let has_joined = was.state == MemberState::Active
                && snapshot
                    .transition
                    .as_ref()
                    .is_none_or(|running| running.step != Step::Switched);
            let inputs = (before.strategy, snapshot.layout.seed, was.weight);
            let is_same = has_joined && inputs == (strategy, self.config.seed, member.weight);
            before.tokens.get(&member.node_id).filter(|_| is_same)
        };
        for (node, member) in &self.members {
            // Give a joining node the tokens of the new layout, since the limits were checked against
            // that one.
            let joins = self
                .transition
                .as_ref()
                .filter(|transition| transition.joining.contains(node));
            let strategy = joins
                .and_then(|transition| transition.afterwards.strategy)
                .unwrap_or(strategy);
            let tokens = match known_tokens(member) {
                Some(tokens) if joins.is_none() => tokens.clone(),
                _ => strategy.tokens(self.config.seed, node, member.weight),
            };
            if !tokens.is_empty() && crate::rules::removal::drained(self, node).is_none() {
                placement.tokens.insert(node.clone(), tokens);
            }
        }
        placement
    }
}
