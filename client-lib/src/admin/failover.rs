//! Runs one admin call across several servers, with hedged attempts and backoff.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::atomic::Ordering,
    time::Duration,
};

use annulus_proto::grpc::{REASON_METADATA, STANDARD_ERRORS, WRONG_CLUSTER, require_cluster};
use annulus_ring::{ClusterId, Endpoint};
use futures::{
    FutureExt as _, StreamExt as _, TryFutureExt as _, future::BoxFuture, stream::FuturesUnordered,
};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Response, Status, metadata::MetadataValue, transport::Channel};

use super::{
    AdminClient, AdminError, ErrorDetails,
    error::{NOT_INITIALISED, Outcome, classify, list},
    pauses::Pauses,
};
use crate::deadline::{Deadline, until};

/// One RPC of the generated client.
pub(super) type Method<Q, A> = fn(Channel, Request<Q>) -> Pending<Response<A>>;
pub(super) type Pending<T> = BoxFuture<'static, Result<T, Status>>;
pub(super) type AnyResponse = Box<dyn Any + Send>;
pub(super) type Call<'a> = dyn Fn(Channel, Request<()>) -> Pending<AnyResponse> + Send + Sync + 'a;

/// How a call may be hedged and retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallMode {
    /// A read. Tries all servers, and retries until the deadline if one of them is running.
    Read,
    /// A mutation with a request ID. Retries on all servers until the deadline.
    Mutation,
    /// A mutation without a request ID. Tries servers in turn until one may have received it.
    Once,
}

impl CallMode {
    /// How many times each server is tried. A read against a dead cluster should fail quickly.
    fn rounds(self, tried: &Tried) -> usize {
        match self {
            Self::Read if !tried.running => 3,
            // Every server failed the TLS handshake, which waiting does not fix.
            Self::Mutation
                if tried.no_handshake.len() == tried.last.len() && !tried.may_be_done =>
            {
                3
            }
            Self::Read | Self::Mutation => usize::MAX,
            Self::Once => 1,
        }
    }
}

/// Added to the gRPC timeout so that the client's own timer, which gives a better error, fires first.
const GRPC_TIMEOUT_MARGIN: Duration = Duration::from_millis(50);

/// Each server's last error, and whether any server may have applied the request.
#[derive(Debug, Default)]
struct Tried {
    last: BTreeMap<Endpoint, String>,
    may_be_done: bool,
    /// A server responded that it cannot serve the call yet.
    running: bool,
    /// Servers whose last response said that the cluster is not initialized.
    not_initialised: BTreeSet<Endpoint>,
    /// Servers whose last response showed that they belong to another cluster.
    foreign: BTreeSet<Endpoint>,
    /// Servers whose last attempt failed in the TLS handshake.
    no_handshake: BTreeSet<Endpoint>,
    /// The servers in `no_handshake` whose certificate lacks the server role.
    wrong_role: BTreeSet<Endpoint>,
}

impl Tried {
    fn note(&mut self, endpoint: Endpoint, outcome: Outcome) {
        self.not_initialised.remove(&endpoint);
        self.foreign.remove(&endpoint);
        self.no_handshake.remove(&endpoint);
        self.wrong_role.remove(&endpoint);
        let why = match outcome {
            Outcome::NotDone(why) => why,
            Outcome::NotNow(why) => {
                self.running = true;
                why
            }
            Outcome::MayBeDone(why) => {
                self.may_be_done = true;
                why
            }
            Outcome::NotInitialised(why) => {
                self.not_initialised.insert(endpoint.clone());
                why
            }
            Outcome::Foreign(why) => {
                self.foreign.insert(endpoint.clone());
                why
            }
            Outcome::NoHandshake { why, wrong_role } => {
                if wrong_role {
                    self.wrong_role.insert(endpoint.clone());
                }
                self.no_handshake.insert(endpoint.clone());
                why
            }
            Outcome::Final(error) | Outcome::Denied(error) => error.to_string(),
        };
        tracing::debug!(%endpoint, why, self.may_be_done, "an admin call failed");
        self.last.insert(endpoint, why);
    }

    /// Returns the rejection that ends the call if every server belongs to another cluster or to none.
    fn no_member(&self, servers: usize) -> Option<AdminError> {
        if self.not_initialised.len() + self.foreign.len() != servers || self.may_be_done {
            return None;
        }
        let (name, message) = if self.foreign.is_empty() {
            (NOT_INITIALISED, self.last.values().next()?.clone())
        } else {
            (
                WRONG_CLUSTER,
                list(&self.last.clone().into_iter().collect::<Vec<_>>()),
            )
        };
        let name = name.to_owned();
        Some(AdminError::refused(name, message))
    }

    fn into_error(self, mode: CallMode) -> AdminError {
        let tried = self.last.into_iter().collect();
        if self.may_be_done && mode != CallMode::Read {
            return AdminError::Unknown { tried };
        }
        let details = Box::new(ErrorDetails {
            handshake_failed: self.no_handshake,
            wrong_role: self.wrong_role,
            ..ErrorDetails::default()
        });
        AdminError::Unavailable { tried, details }
    }
}

impl AdminClient {
    /// Calls servers until one answers, and returns its endpoint with the response.
    pub(super) async fn ask<Q: Clone + Send + Sync, A: Send + 'static>(
        &self,
        mode: CallMode,
        request: Q,
        method: Method<Q, A>,
    ) -> Result<(Endpoint, A), AdminError> {
        let call = move |channel, envelope: Request<()>| {
            let response = method(channel, envelope.map(|()| request.clone()));
            response
                .map_ok(|response| Box::new(response.into_inner()) as AnyResponse)
                .boxed()
        };
        let call: &Call<'_> = &call;
        let deadline = Deadline::from(self.config.deadline);
        let cluster = match mode {
            CallMode::Read if !self.checks_reads => self.expected,
            CallMode::Read | CallMode::Mutation => self.target_cluster(mode, deadline).await?,
            // The cluster that this call creates has no ID yet.
            CallMode::Once => None,
        };
        let (endpoint, response) = self.ask_any(mode, Some(call), cluster, deadline).await?;
        if mode != CallMode::Read {
            self.mutations.fetch_add(1, Ordering::Relaxed);
        }
        Ok((
            endpoint,
            *response.downcast().expect("the call above boxed an A"),
        ))
    }

    /// Sends `call` only to servers of `cluster`, if that is set. Without a call, asks all servers at once
    /// for their identity and returns the first.
    ///
    /// Not generic, so that it is compiled once instead of once per RPC.
    pub(super) async fn ask_any(
        &self,
        mode: CallMode,
        call: Option<&Call<'_>>,
        cluster: Option<ClusterId>,
        deadline: Deadline,
    ) -> Result<(Endpoint, AnyResponse), AdminError> {
        let changes_nothing = mode == CallMode::Read || call.is_none();
        let patience = if call.is_some() {
            self.config.patience
        } else {
            Duration::ZERO
        };
        let started = Instant::now();
        let mut pauses = Pauses::new(self.config.pause);
        let mut tried = Tried::default();
        let mut in_flight = FuturesUnordered::new();
        let mut busy: Vec<Endpoint> = Vec::new();
        let mut queue = VecDeque::from(self.endpoints.order());
        let mut rounds = 1;
        let mut next_at = Some(Instant::now());
        loop {
            tokio::select! {
                biased;
                Some((endpoint, made)) = in_flight.next(), if !in_flight.is_empty() => {
                    busy.retain(|other| *other != endpoint);
                    let outcome = match made {
                        Ok(answer) => return Ok((endpoint, answer)),
                        Err(Outcome::Final(error)) => return Err(error),
                        // `Refused` means that nothing changed, so return it only if no other attempt can
                        // have succeeded.
                        Err(Outcome::Denied(error))
                            if changes_nothing || (busy.is_empty() && !tried.may_be_done) =>
                        {
                            return Err(error);
                        }
                        Err(outcome) => outcome,
                    };
                    // If the deadline interrupted a read, keep the server's earlier, more informative
                    // error.
                    let cut_short = changes_nothing && deadline.left().is_zero();
                    if !(cut_short && tried.last.contains_key(&endpoint)) {
                        tried.note(endpoint, outcome);
                    }
                    if mode == CallMode::Once && tried.may_be_done {
                        return Err(tried.into_error(mode));
                    }
                    // Cluster initialization returns only after every reachable server knows the cluster. So
                    // if all servers say "not initialized", a retry would get the same rejection.
                    if let Some(error) = tried.no_member(self.endpoints.all().len()) {
                        return Err(error);
                    }
                    if !queue.is_empty() {
                        next_at = Some(Instant::now());
                    } else if next_at.is_none() && rounds < mode.rounds(&tried) {
                        let ceiling = pauses.next_ceiling(started.elapsed(), tried.running);
                        next_at = Some(Instant::now() + self.random.up_to(ceiling));
                    } else if next_at.is_none() && in_flight.is_empty() {
                        return Err(tried.into_error(mode));
                    }
                }
                () = until(next_at) => {
                    // Skip a retry that may not have time to connect. Its timeout would turn a definite
                    // failure into an unknown outcome.
                    let connect = self.config.dial.setup_timeout();
                    let reserve = match mode {
                        _ if !tried.running => 2 * connect,
                        CallMode::Read => Duration::ZERO,
                        _ => (2 * connect).min(self.config.deadline / 4),
                    };
                    if (rounds > 1 || queue.is_empty()) && deadline.left() <= reserve {
                        if in_flight.is_empty() {
                            return Err(tried.into_error(mode));
                        }
                        queue.clear();
                        (rounds, next_at) = (usize::MAX, None);
                        continue;
                    }
                    if queue.is_empty() {
                        rounds += 1;
                        queue = self.endpoints.order().into();
                        // Allow only one attempt in flight per server.
                        queue.retain(|endpoint| !busy.contains(endpoint));
                    }
                    if let Some(endpoint) = queue.pop_front() {
                        busy.push(endpoint.clone());
                        in_flight.push(async move {
                            let made = self.attempt(&endpoint, call, cluster, deadline).await;
                            (endpoint, made)
                        });
                    }
                    // A call without a request ID must never run on two servers at once.
                    let overlap = mode != CallMode::Once && !queue.is_empty();
                    next_at = overlap.then(|| Instant::now() + patience);
                }
                () = sleep_until(deadline.at()) => {
                    for endpoint in busy {
                        let why = format!("no answer within {:?}", self.config.deadline);
                        self.give_up_on(&endpoint);
                        if !changes_nothing {
                            tried.note(endpoint, Outcome::MayBeDone(why));
                        } else if !tried.last.contains_key(&endpoint) {
                            tried.note(endpoint, Outcome::NotDone(why));
                        }
                    }
                    return Err(tried.into_error(mode));
                }
            }
        }
    }

    /// Makes one attempt on one server.
    async fn attempt(
        &self,
        endpoint: &Endpoint,
        call: Option<&Call<'_>>,
        cluster: Option<ClusterId>,
        deadline: Deadline,
    ) -> Result<AnyResponse, Outcome> {
        let connection = match self.connection(endpoint) {
            Ok(connection) => connection,
            Err(error) => return Err(Outcome::NotDone(error.to_string())),
        };
        let cluster = cluster.or(self.learned_cluster(endpoint));
        let Some(call) = call else {
            let found = self
                .verify(endpoint, &connection, cluster, deadline)
                .await?;
            return Ok(Box::new(found) as AnyResponse);
        };
        if cluster.is_some() && self.may_read_status() {
            self.verify(endpoint, &connection, cluster, deadline)
                .await?;
        }
        let until = deadline.within(self.config.try_timeout);
        // The request carries a timeout so that the server can respond in time. A later response would
        // leave the outcome unknown.
        let mut request = Request::new(());
        request
            .metadata_mut()
            .insert(STANDARD_ERRORS, MetadataValue::from_static("1"));
        if let Some(reason) = &self.reason {
            let value = MetadataValue::from_bytes(reason.as_bytes());
            request.metadata_mut().insert_bin(REASON_METADATA, value);
        }
        if let Some(cluster) = cluster {
            require_cluster(request.metadata_mut(), cluster);
        }
        request.set_timeout(until.saturating_duration_since(Instant::now()) + GRPC_TIMEOUT_MARGIN);
        let outcome = match timeout_at(until, call(connection.channel.clone(), request)).await {
            Ok(Ok(answer)) => {
                self.endpoints.record_success(endpoint);
                return Ok(answer);
            }
            Ok(Err(status)) => classify(&status),
            Err(_) => self.timed_out(),
        };
        match outcome {
            Outcome::Final(_) | Outcome::Denied(_) => self.endpoints.record_success(endpoint),
            _ => self.give_up_on(endpoint),
        }
        Err(outcome)
    }

    /// The outcome of an attempt that got no response in time.
    pub(super) fn timed_out(&self) -> Outcome {
        let limit = self.config.try_timeout.min(self.config.deadline);
        Outcome::MayBeDone(format!("no answer within {limit:?}"))
    }

    /// Moves `endpoint` to the end of the order and drops its connection, which may be half open.
    pub(super) fn give_up_on(&self, endpoint: &Endpoint) {
        self.endpoints.record_failure(endpoint);
        self.connections().remove(endpoint);
    }
}
