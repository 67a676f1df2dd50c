//! The `Link` gRPC service. Each agent keeps one control stream open to the leader.
//!
//! ```text
//!   agent sends                        leader sends
//!   Hello (the handshake)              Welcome, View and Directive, or a rejection
//!   Renew (a heartbeat each second)    RenewAck
//!   Report (durable progress)          View on each epoch, Directive when it changes
//!                                      LeaderAt, when it loses the leadership
//! ```
//!
//! The next message is built only when the transport has room, from the newest view and the complete
//! directive. A slow agent therefore skips epochs, and no queue grows.

mod end;
mod handshake;
mod permit;
mod session;
mod view;

use std::sync::Arc;

use annulus_proto::v1::{self, to_agent};
use annulus_security::Caller;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::{
    end::End,
    handshake::{HELLO_TIMEOUT, run_stream},
    session::Out,
};
use super::{forwarding::Call, lineage};
use crate::context::Context;

/// The `Link` service. A follower redirects agents to the leader.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) context: Arc<Context>,
}

async fn serve(
    context: Arc<Context>,
    caller: Caller,
    inbound: Streaming<v1::FromAgent>,
    out: Out,
    probes: bool,
) {
    let mut ring = None;
    let message = match run_stream(&context, &caller, inbound, &out, probes, &mut ring).await {
        End::Gone => return,
        End::Denied(status) => {
            // Nothing was sent before, so the channel has room.
            let _ = out.try_send(Err(status));
            return;
        }
        End::Leader => {
            let leader = context.node.standing().leader;
            let endpoint = leader.map(|leader| leader.endpoint).unwrap_or_default();
            to_agent::Message::Leader(v1::LeaderAt { endpoint })
        }
        End::Refused(refused) if refused.recovery.is_some() => to_agent::Message::Refused(refused),
        End::Refused(refused) => {
            tracing::warn!(
                name = refused.name,
                reason = refused.message,
                "rejected agent connection"
            );
            context.counters.links_refused.inc();
            to_agent::Message::Refused(refused)
        }
    };
    let last = v1::ToAgent {
        origin: Some(lineage::origin(&context, ring.as_ref())),
        message: Some(message),
    };
    // If the agent does not read the last message in time, close the stream without it.
    let _ = tokio::time::timeout(HELLO_TIMEOUT, out.send(Ok(last))).await;
}

#[tonic::async_trait]
impl v1::link_server::Link for Link {
    type OpenStream = ReceiverStream<Result<v1::ToAgent, Status>>;

    async fn open(
        &self,
        request: Request<Streaming<v1::FromAgent>>,
    ) -> Result<Response<Self::OpenStream>, Status> {
        let (out, messages) = mpsc::channel(2);
        let probes = request.metadata().contains_key("annulus-probes");
        tokio::spawn(serve(
            Arc::clone(&self.context),
            Caller::of(&request),
            request.into_inner(),
            out,
            probes,
        ));
        Ok(Response::new(ReceiverStream::new(messages)))
    }

    async fn confirm_permit(
        &self,
        request: Request<v1::ConfirmPermitRequest>,
    ) -> Result<Response<v1::ConfirmPermitResponse>, Status> {
        let call = Call::of(&self.context, &request);
        let request = request.into_inner();
        call.caller.require_node(&request.ring, &request.node_id)?;
        let answer = permit::confirm(&self.context, call, request).await?;
        Ok(Response::new(answer))
    }
}
