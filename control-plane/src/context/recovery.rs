//! What the nodes of rings in recovery have reported to this leader.
//!
//! Agents repeat their reports, so a new leader has them all within seconds. Until a
//! recovery is committed, only this in-memory record freezes the ring.

use std::collections::BTreeMap;

use annulus_membership::{
    Rejection, State,
    recovery::{self, Assessment, HeldView, NodeState, ViewId},
};
use annulus_proto::v1;
use annulus_ring::{Generation, NodeId, RingName};
use parking_lot::Mutex;

/// A node that has not repeated its report for this long counts as absent.
const REPORT_TTL_MS: u64 = 10_000;
/// During a recovery, a node's safety window is renewed only after an assessment of all nodes' reports.
/// Each costs O(slots), so they are at least this far apart.
const ASSESS_EVERY_MS: u64 = 200;

/// What a node reported in one handshake.
pub(crate) struct Report {
    pub(crate) node: NodeState,
    /// The generation of the newest backup restore that the node has seen.
    pub(crate) history: Generation,
    pub(crate) build: v1::Build,
    pub(crate) view: Option<HeldView>,
    pub(crate) has_safety_window: bool,
    pub(crate) revocations: Option<v1::Revocations>,
}

/// The recovery reports of each ring. If the state's lock is needed too, take it first.
#[derive(Debug, Default)]
pub(crate) struct Recoveries(Mutex<BTreeMap<RingName, Survey>>);

#[derive(Debug, Default)]
struct Survey {
    /// The ring's generation on the servers. Recovering or deleting the ring changes it, which invalidates
    /// these reports.
    generation: Option<Generation>,
    reason: String,
    history: Generation,
    /// The newest list that any node enforces.
    revocations: v1::Revocations,
    /// Sorted by node ID.
    nodes: Vec<NodeState>,
    /// The time of each node's last report, and its build.
    seen: BTreeMap<NodeId, (u64, v1::Build)>,
    view: Option<(ViewId, HeldView)>,
    /// The cached assessment of the current reports.
    assessment: Option<Assessment>,
    next_assessment_ms: u64,
}

fn generation(state: &State, ring: &RingName) -> Option<Generation> {
    state.rings.get(ring).map(|known| known.generation)
}

fn id(node: &NodeState) -> &NodeId {
    &node.hello.registration.node
}

fn order(list: &v1::Revocations) -> (u64, u64) {
    (list.history, list.version)
}

impl Survey {
    fn insert(&mut self, node: NodeState, build: v1::Build, now_ms: u64) {
        let name = id(&node).clone();
        let order = |state: &NodeState| (state.view_id.generation, state.view_id.epoch);
        match self.nodes.binary_search_by(|node| id(node).cmp(&name)) {
            Ok(at) if self.nodes[at] == node => {}
            // A report from an older data directory with the same node ID must not replace the newer one.
            Ok(at) if order(&self.nodes[at]) > order(&node) => return,
            Ok(at) => (self.nodes[at], self.assessment) = (node, None),
            Err(at) => {
                self.nodes.insert(at, node);
                self.assessment = None;
            }
        }
        self.seen.insert(name, (now_ms, build));
    }

    fn expire(&mut self, now_ms: u64) {
        self.seen
            .retain(|_, (at_ms, _)| now_ms < *at_ms + REPORT_TTL_MS);
        if self.seen.len() < self.nodes.len() {
            self.nodes.retain(|node| self.seen.contains_key(id(node)));
            self.assessment = None;
        }
    }

    /// Identifies the newest view that any node holds, if that view has not been received yet.
    fn missing_view(&self, state: &State, ring: &RingName) -> Option<ViewId> {
        let newest = recovery::newest(state, ring, &self.nodes)?.view_id;
        self.view
            .as_ref()
            .is_none_or(|(view_id, _)| *view_id != newest)
            .then_some(newest)
    }

    fn assess(&self, state: &State, ring: &RingName) -> Result<Assessment, Rejection> {
        let newest = recovery::newest(state, ring, &self.nodes).map(|node| node.view_id);
        let view = self
            .view
            .as_ref()
            .filter(|(view_id, _)| Some(*view_id) == newest);
        recovery::assess(state, ring, &self.nodes, view.map(|(_, view)| view))
    }
}

impl Recoveries {
    fn with_survey<T>(
        &self,
        state: &State,
        ring: &RingName,
        read: impl FnOnce(&Survey) -> T,
    ) -> Option<T> {
        self.0
            .lock()
            .get(ring)
            .filter(|survey| survey.generation == generation(state, ring))
            .map(read)
    }

    /// Why `ring` is in recovery, if it is.
    pub(crate) fn reason(&self, state: &State, ring: &RingName) -> Option<String> {
        let known = state.rings.get(ring);
        match known.and_then(|known| known.recovery.as_ref()) {
            Some(recovery) => Some(recovery.reason.clone()),
            None => self.with_survey(state, ring, |survey| survey.reason.clone()),
        }
    }

    /// Records a node's recovery report. From then on, this server makes no change to the ring.
    pub(crate) fn report(
        &self,
        state: &State,
        ring: &RingName,
        reason: &str,
        report: Report,
        now_ms: u64,
    ) -> v1::RecoveryAck {
        let mut rings = self.0.lock();
        let generation = generation(state, ring);
        let survey = rings.entry(ring.clone()).or_default();
        if survey.generation != generation {
            *survey = Survey {
                generation,
                ..Survey::default()
            };
        }
        reason.clone_into(&mut survey.reason);
        survey.history = survey.history.max(report.history);
        if let Some(list) = report.revocations
            && order(&list) > order(&survey.revocations)
        {
            survey.revocations = list;
        }
        let node = report.node;
        survey.insert(node.clone(), report.build, now_ms);
        let mut send_view = survey.missing_view(state, ring) == Some(node.view_id);
        if let Some(view) = report.view.filter(|_| send_view) {
            survey.view = Some((node.view_id, view));
            send_view = false;
        }
        if report.has_safety_window
            && survey.assessment.is_none()
            && now_ms >= survey.next_assessment_ms
        {
            survey.assessment = survey.assess(state, ring).ok();
            survey.next_assessment_ms = now_ms + ASSESS_EVERY_MS;
        }
        let renewed = survey
            .assessment
            .as_ref()
            .is_some_and(|found| found.may_renew(id(&node), node.hello.incarnation));
        v1::RecoveryAck {
            send_view: send_view && node.view_id.checksum.is_some(),
            renewed,
        }
    }

    /// Whether a node was asked for its view and has not sent it yet.
    pub(crate) fn awaits_view(&self, state: &State, ring: &RingName) -> bool {
        self.with_survey(state, ring, |survey| {
            survey.missing_view(state, ring)?.checksum
        })
        .flatten()
        .is_some()
    }

    /// Works out what recovering the ring from its nodes' reports would do now. Also returns the nodes'
    /// reports.
    pub(crate) fn assess(
        &self,
        state: &State,
        ring: &RingName,
    ) -> Result<(Assessment, Vec<NodeState>), Rejection> {
        let assess = |survey: &Survey| Ok((survey.assess(state, ring)?, survey.nodes.clone()));
        self.with_survey(state, ring, assess)
            .unwrap_or_else(|| assess(&Survey::default()))
    }

    /// The generation of the newest backup restore that any node has seen.
    pub(crate) fn history(&self, ring: &RingName) -> Generation {
        self.0
            .lock()
            .get(ring)
            .map_or(Generation(0), |survey| survey.history)
    }

    /// The identities that the nodes refuse, and whose revocations the servers have lost.
    pub(crate) fn lost_revocations(&self, state: &State, ring: &RingName) -> Vec<String> {
        let own = &state.revocations;
        let lost = self.with_survey(state, ring, |survey| {
            let saved = &survey.revocations;
            // Versions compare only between two restores. Here, the servers have lifted the rest.
            if saved.history == state.generation_floor.0 && saved.version <= own.version {
                return Vec::new();
            }
            let identities = saved.identities.iter();
            let lost = identities.filter(|identity| !own.identities.contains_key(*identity));
            lost.cloned().collect()
        });
        lost.unwrap_or_default()
    }

    /// The build of a reporting agent.
    pub(crate) fn build(&self, ring: &RingName, node: &NodeId) -> Option<v1::Build> {
        Some(self.0.lock().get(ring)?.seen.get(node)?.1.clone())
    }

    /// Rings that nodes report and the servers do not know.
    pub(crate) fn unknown_rings(&self) -> Vec<RingName> {
        let rings = self.0.lock();
        let unknown = rings
            .iter()
            .filter(|(_, survey)| survey.generation.is_none());
        unknown.map(|(name, _)| name.clone()).collect()
    }

    /// Drops old reports and finished recoveries.
    pub(crate) fn prune(&self, state: &State, now_ms: u64) {
        self.0.lock().retain(|ring, survey| {
            survey.expire(now_ms);
            survey.generation == generation(state, ring)
                && (survey.generation.is_some() || !survey.nodes.is_empty())
        });
    }
}
