//! One node: a sidecar, its service, and the messages in flight to and from them.

use std::{collections::VecDeque, rc::Rc};

use annulus_membership::{
    Birth, Directive, Registration, Report, RingState,
    reports::{Problem, Severity},
};
use annulus_ring::{Endpoint, NodeId, Weight, Zone};

use super::{
    service::{Call, Clock, Grant, Service, Session},
    sidecar::{Disk, Sidecar},
};

pub enum ToAgent {
    /// Confirms the heartbeat that was sent at this time on the sidecar's clock.
    Ack(u64),
    View(Rc<RingState>),
    Directive(Directive),
}

pub struct Heartbeat {
    pub sent_ms: u64,
    pub report: Report,
    pub problem: Option<Problem>,
}

/// A control stream. It keeps its order, and loses messages only when it breaks.
#[derive(Default)]
pub struct Stream {
    pub to_leader: VecDeque<Heartbeat>,
    pub to_agent: VecDeque<ToAgent>,
    /// Whether the leader has closed its end. What it sent before may still arrive.
    pub is_closed: bool,
}

/// When each lasting fault ends, on the leader's clock.
#[derive(Default)]
pub struct Faults {
    pub sidecar_ms: u64,
    pub service_ms: u64,
    pub partition_ms: u64,
}

pub struct Node {
    pub registration: Registration,
    pub clock: Clock,
    pub sidecar: Sidecar,
    pub service: Service,
    /// Earlier instances, which get no hooks but may still answer on open connections.
    pub predecessors: Vec<Service>,
    pub stream: Option<Stream>,
    pub calls: Vec<Call>,
    pub replies: Vec<(u64, Option<Session>)>,
    pub grants: Vec<Grant>,
    pub faults: Faults,
}

impl Node {
    pub fn new(number: u64, clock: Clock, service: Service) -> Self {
        let node = NodeId::new(format!("n{number}")).unwrap();
        Self {
            sidecar: Sidecar::start(node.clone(), Disk::default(), 0),
            registration: Registration {
                node,
                birth: Birth(number.into()),
                endpoint: Endpoint::new(format!("n{number}:1")).unwrap(),
                zone: Zone::new(format!("z{}", number % 2)).unwrap(),
                weight: Weight::new(100).unwrap(),
            },
            clock,
            service,
            predecessors: Vec::new(),
            stream: None,
            calls: Vec::new(),
            replies: Vec::new(),
            grants: Vec::new(),
            faults: Faults::default(),
        }
    }

    pub fn id(&self) -> NodeId {
        self.registration.node.clone()
    }

    pub fn restart_sidecar(&mut self, now_ms: u64) {
        self.sidecar = Sidecar::start(self.id(), self.sidecar.disk.clone(), self.clock.at(now_ms));
        self.stream = None;
    }

    /// Restarts the sidecar with a new directory, beside the same service.
    pub fn wipe(&mut self, birth: u64, now_ms: u64) {
        self.registration.birth = Birth(birth.into());
        self.sidecar.disk = Disk::default();
        self.restart_sidecar(now_ms);
    }

    pub fn send_heartbeat(&mut self, now_ms: u64) {
        let severity = match now_ms < self.faults.service_ms {
            true => Some(Severity::Down),
            false => self.sidecar.is_blocked.then_some(Severity::Blocked),
        };
        if let Some(stream) = &mut self.stream {
            let message = "the service has no lease".to_owned();
            stream.to_leader.push_back(Heartbeat {
                sent_ms: self.clock.at(now_ms),
                report: self.sidecar.report(),
                problem: severity.map(|severity| Problem {
                    severity,
                    message,
                    data_loss: None,
                }),
            });
        }
    }

    /// Handles the next message from the leader. Returns false if there is none.
    pub fn receive(&mut self) -> bool {
        let Some(stream) = &mut self.stream else {
            return false;
        };
        match stream.to_agent.pop_front() {
            Some(ToAgent::Ack(sent_ms)) => self.sidecar.renew(sent_ms),
            Some(ToAgent::View(view)) => self.sidecar.disk.view = Some(view),
            Some(ToAgent::Directive(directive)) => self.sidecar.direct(directive),
            None => {
                self.stream.take_if(|stream| stream.is_closed);
                return false;
            }
        }
        true
    }
}
