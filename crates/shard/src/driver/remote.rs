//! The connection to one node's `Shard` service.

use annulus_client::{Channels, explain};
use annulus_mover::TaskError;
use annulus_ring::Endpoint;
use tonic::{Code, Response, Status, transport::Channel};

use crate::{
    error::StepResult,
    node::MAX_MESSAGE_BYTES,
    wire::{Peer, shard_client::ShardClient},
};

pub(crate) struct Remote<'a> {
    channels: &'a Channels,
    node: String,
    endpoint: Endpoint,
}

impl<'a> Remote<'a> {
    pub(crate) fn new(channels: &'a Channels, peer: &Peer) -> StepResult<Self> {
        Ok(Self {
            channels,
            node: peer.node.clone(),
            endpoint: peer.address.parse().map_err(TaskError::new)?,
        })
    }

    pub(crate) fn client(&self) -> StepResult<ShardClient<Channel>> {
        let channel = self.channels.to(&self.endpoint).map_err(TaskError::new)?;
        Ok(ShardClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    pub(crate) fn answer<T>(&self, result: Result<Response<T>, Status>) -> StepResult<T> {
        result.map(Response::into_inner).map_err(|status| {
            let hint = match status.code() {
                Code::Unimplemented => "; check that this is the port of an annulus-shard node",
                _ => "",
            };
            let (node, endpoint, cause) = (&self.node, &self.endpoint, explain::status(&status));
            let cause = cause.trim_end_matches([':', ' ']);
            self.refused(TaskError::new(format!(
                "{node} at {endpoint}: {cause}{hint}"
            )))
        })
    }

    /// The name may have led to the wrong node, so a later call resolves it again.
    pub(crate) fn refused(&self, error: TaskError) -> TaskError {
        self.channels.reconnect(&self.endpoint);
        error
    }
}
