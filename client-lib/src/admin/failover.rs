//! One call over several servers: overlapping tries, pauses, and what is known at the end.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::atomic::Ordering,
    time::Duration,
};

use annulus_proto::grpc::{REASON_METADATA, STANDARD_ERRORS, error_metadata};
use annulus_ring::Endpoint;
use futures::{
    FutureExt as _, StreamExt as _, TryFutureExt as _, future::BoxFuture, stream::FuturesUnordered,
};
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Response, Status, metadata::MetadataValue};

use super::{
    AdminClient, AdminError, ErrorDetails, ErrorLog, Wire,
    error::{NOT_INITIALISED, Verdict, judge},
    pauses::Pauses,
};
use crate::deadline::Deadline;

/// One RPC of the generated client.
pub(super) type Method<Q, A> = fn(Wire, Request<Q>) -> Pending<Response<A>>;
pub(super) type Pending<T> = BoxFuture<'static, Result<T, Status>>;
type AnyResponse = Box<dyn Any + Send>;
type Call<'a> = dyn Fn(Wire, Request<()>) -> Pending<AnyResponse> + Send + Sync + 'a;

/// How a call may be spread and repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Manner {
    /// Changes nothing: over all servers, until the deadline if one of them is running.
    Read,
    /// Has a request id: over all servers, again and again until the deadline.
    Mutation,
    /// Has none: one server after another until one was certainly reached.
    Once,
}

impl Manner {
    /// How often every server is asked. A read against a dead cluster should say so soon.
    fn rounds(self, tried: &Tried) -> usize {
        match self {
            Self::Read if !tried.running => 3,
            // Waiting does not fix a certificate.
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

/// The connection has a timer of its own for the deadline that a request carries; ours says more.
const AFTER_OURS: Duration = Duration::from_millis(50);

/// What every server met last, and whether one may have done it.
#[derive(Debug, Default)]
struct Tried {
    last: BTreeMap<Endpoint, String>,
    may_be_done: bool,
    /// A server responded that it cannot serve the call yet.
    running: bool,
    /// Those whose last word was that the cluster is not initialised.
    not_initialised: BTreeSet<Endpoint>,
    /// Servers whose last attempt failed in the TLS handshake.
    no_handshake: BTreeSet<Endpoint>,
    /// Those of them that are not control-plane servers.
    wrong_role: BTreeSet<Endpoint>,
}

impl Tried {
    fn note(&mut self, endpoint: Endpoint, verdict: Verdict) {
        self.not_initialised.remove(&endpoint);
        self.no_handshake.remove(&endpoint);
        self.wrong_role.remove(&endpoint);
        let why = match verdict {
            Verdict::NotDone(why) => why,
            Verdict::NotNow(why) => {
                self.running = true;
                why
            }
            Verdict::MayBeDone(why) => {
                self.may_be_done = true;
                why
            }
            Verdict::NotInitialised(why) => {
                self.not_initialised.insert(endpoint.clone());
                why
            }
            Verdict::NoHandshake { why, wrong_role } => {
                if wrong_role {
                    self.wrong_role.insert(endpoint.clone());
                }
                self.no_handshake.insert(endpoint.clone());
                why
            }
            Verdict::Final(error) | Verdict::Denied(error) => error.to_string(),
        };
        tracing::debug!(%endpoint, why, self.may_be_done, "an admin call failed");
        self.last.insert(endpoint, why);
    }

    /// The refusal, when all servers were asked and all of them say so.
    fn not_initialised(&self, servers: usize) -> Option<AdminError> {
        let all = self.not_initialised.len() == servers && !self.may_be_done;
        let message = self.last.values().next().filter(|_| all)?.clone();
        let name = NOT_INITIALISED.to_owned();
        Some(AdminError::Refused { name, message })
    }

    fn into_error(self, manner: Manner, log: &ErrorLog) -> AdminError {
        let tried = self.last.into_iter().collect();
        let error = match manner {
            Manner::Mutation | Manner::Once if self.may_be_done => AdminError::Unknown { tried },
            Manner::Read | Manner::Mutation | Manner::Once => AdminError::Unavailable { tried },
        };
        let details = ErrorDetails {
            handshake_failed: self.no_handshake,
            wrong_role: self.wrong_role,
            ..ErrorDetails::default()
        };
        log.record(&error, details);
        error
    }
}

impl AdminClient {
    /// Calls servers until one answers, and returns its endpoint with the response.
    pub(super) async fn ask<Q: Clone + Send + Sync, A: Send + 'static>(
        &self,
        manner: Manner,
        request: Q,
        method: Method<Q, A>,
    ) -> Result<(Endpoint, A), AdminError> {
        let call = move |wire, envelope: Request<()>| {
            let response = method(wire, envelope.map(|()| request.clone()));
            response
                .map_ok(|response| Box::new(response.into_inner()) as AnyResponse)
                .boxed()
        };
        let (endpoint, response) = self.ask_any(manner, &call).await?;
        if manner != Manner::Read {
            self.mutations.fetch_add(1, Ordering::Relaxed);
        }
        Ok((
            endpoint,
            *response.downcast().expect("the call above boxed an A"),
        ))
    }

    /// Not generic, so that it is compiled once instead of once per RPC.
    async fn ask_any(
        &self,
        manner: Manner,
        call: &Call<'_>,
    ) -> Result<(Endpoint, AnyResponse), AdminError> {
        let deadline = Deadline::from(self.config.deadline);
        let started = Instant::now();
        let mut pauses = Pauses::new(self.config.pause);
        let mut tried = Tried::default();
        let mut under_way = FuturesUnordered::new();
        let mut busy: Vec<Endpoint> = Vec::new();
        let mut queue = VecDeque::from(self.endpoints.order());
        let mut rounds = 1;
        let mut next_at = Some(Instant::now());
        loop {
            tokio::select! {
                biased;
                Some((endpoint, made)) = under_way.next(), if !under_way.is_empty() => {
                    busy.retain(|one| *one != endpoint);
                    let verdict = match made {
                        Ok(answer) => return Ok((endpoint, answer)),
                        Err(Verdict::Final(error)) => return Err(error),
                        // A refusal promises that nothing was changed.
                        Err(Verdict::Denied(error))
                            if manner == Manner::Read || (busy.is_empty() && !tried.may_be_done) =>
                        {
                            return Err(error);
                        }
                        Err(verdict) => verdict,
                    };
                    // A read that the deadline cut short says less than the previous response.
                    let cut_short = manner == Manner::Read && deadline.left().is_zero();
                    if !(cut_short && tried.last.contains_key(&endpoint)) {
                        tried.note(endpoint, verdict);
                    }
                    if manner == Manner::Once && tried.may_be_done {
                        return Err(tried.into_error(manner, &self.errors));
                    }
                    // `init` answers when every server that it reaches knows, so asking again would
                    // get the same answer.
                    if let Some(error) = tried.not_initialised(self.endpoints.all().len()) {
                        return Err(error);
                    }
                    if !queue.is_empty() {
                        next_at = Some(Instant::now());
                    } else if next_at.is_none() && rounds < manner.rounds(&tried) {
                        let ceiling = pauses.next_ceiling(started.elapsed(), tried.running);
                        next_at = Some(Instant::now() + self.chance.up_to(ceiling));
                    } else if next_at.is_none() && under_way.is_empty() {
                        return Err(tried.into_error(manner, &self.errors));
                    }
                }
                () = until(next_at) => {
                    // A repeated try that may not even connect in time would only blur what is
                    // known about the outcome.
                    let connect = self.config.dial.setup_timeout();
                    let reserve = match manner {
                        _ if !tried.running => 2 * connect,
                        Manner::Read => Duration::ZERO,
                        _ => (2 * connect).min(self.config.deadline / 4),
                    };
                    if (rounds > 1 || queue.is_empty()) && deadline.left() <= reserve {
                        if under_way.is_empty() {
                            return Err(tried.into_error(manner, &self.errors));
                        }
                        queue.clear();
                        (rounds, next_at) = (usize::MAX, None);
                        continue;
                    }
                    if queue.is_empty() {
                        rounds += 1;
                        queue = self.endpoints.order().into();
                        // A server that has not answered yet is not asked twice at a time.
                        queue.retain(|endpoint| !busy.contains(endpoint));
                    }
                    if let Some(endpoint) = queue.pop_front() {
                        busy.push(endpoint.clone());
                        under_way.push(self.attempt(endpoint, call, deadline));
                    }
                    // `Once` must not have two servers at it.
                    let overlap = manner != Manner::Once && !queue.is_empty();
                    next_at = overlap.then(|| Instant::now() + self.config.patience);
                }
                () = sleep_until(deadline.at()) => {
                    for endpoint in busy {
                        let why = format!("no answer within {:?}", self.config.deadline);
                        self.give_up_on(&endpoint);
                        if manner != Manner::Read || !tried.last.contains_key(&endpoint) {
                            tried.note(endpoint, Verdict::MayBeDone(why));
                        }
                    }
                    return Err(tried.into_error(manner, &self.errors));
                }
            }
        }
    }

    /// One try at one server.
    async fn attempt(
        &self,
        endpoint: Endpoint,
        call: &Call<'_>,
        deadline: Deadline,
    ) -> (Endpoint, Result<AnyResponse, Verdict>) {
        let wire = match self.wire(&endpoint) {
            Ok(wire) => wire,
            Err(error) => return (endpoint, Err(Verdict::NotDone(error.to_string()))),
        };
        let until = deadline.within(self.config.try_timeout);
        // The server ends what it does in time to say what it knows: an answer that comes after we
        // stopped listening is an unknown outcome.
        let mut request = Request::new(());
        request
            .metadata_mut()
            .insert(STANDARD_ERRORS, MetadataValue::from_static("1"));
        if let Some(reason) = &self.reason {
            let value = MetadataValue::from_bytes(reason.as_bytes());
            request.metadata_mut().insert_bin(REASON_METADATA, value);
        }
        request.set_timeout(until.saturating_duration_since(Instant::now()) + AFTER_OURS);
        let made = match timeout_at(until, call(wire, request)).await {
            Ok(Ok(answer)) => {
                self.endpoints.note_good(&endpoint);
                Ok(answer)
            }
            Ok(Err(status)) => {
                let verdict = judge(&status);
                match &verdict {
                    Verdict::Final(error) | Verdict::Denied(error) => {
                        self.endpoints.note_good(&endpoint);
                        let details = ErrorDetails {
                            metadata: error_metadata(&status),
                            ..ErrorDetails::default()
                        };
                        self.errors.record(error, details);
                    }
                    Verdict::NotDone(_)
                    | Verdict::NotNow(_)
                    | Verdict::NoHandshake { .. }
                    | Verdict::NotInitialised(_)
                    | Verdict::MayBeDone(_) => {
                        self.give_up_on(&endpoint);
                    }
                }
                Err(verdict)
            }
            Err(_) => {
                self.give_up_on(&endpoint);
                let limit = self.config.try_timeout.min(self.config.deadline);
                Err(Verdict::MayBeDone(format!("no answer within {limit:?}")))
            }
        };
        (endpoint, made)
    }

    /// Asks it last next time, over a new connection: the old one may be half open.
    fn give_up_on(&self, endpoint: &Endpoint) {
        self.endpoints.note_bad(endpoint);
        self.channels().remove(endpoint);
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}
