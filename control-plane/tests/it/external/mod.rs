//! External rings through the `Admin` and `Mover` services.

mod access;
mod members;
mod reports;
mod status_cost;
mod tasks;

use std::fmt::Debug;

use annulus_proto::v1::{self, finish_task_request::TaskResult, mover_client::MoverClient};
use annulus_test_doubles::servers::{Admin, Cluster, cause, channel, until};
use tonic::{Response, Status, transport::Channel};

const RING: &str = "x";

/// A request about [`RING`]. Other fields keep their defaults.
macro_rules! request {
    ($message:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = <v1::$message>::default();
        message.ring.push_str(RING);
        $(message.$field = $value;)*
        message
    }};
}
use request;

fn refusal<T: Debug>(result: Result<T, Status>) -> String {
    cause(&result.unwrap_err()).0
}

async fn one_server() -> Cluster {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init().await;
    cluster
}

fn declaration(node: &str) -> v1::DeclareNodeRequest {
    request!(DeclareNodeRequest {
        node: node.into(),
        address: format!("{node}.example:5432"),
        zone: format!("zone-{node}"),
    })
}

fn ending(task: &v1::MoveTask, result: TaskResult) -> v1::FinishTaskRequest {
    request!(FinishTaskRequest {
        token: task.token,
        result: result.into()
    })
}

/// An operator and mover at one server.
struct Client(Channel);

impl Client {
    fn at(cluster: &Cluster, server: usize) -> Self {
        Self(channel(&cluster.endpoint(server)))
    }

    fn admin(&self) -> Admin {
        Admin::new(self.0.clone())
    }

    fn mover(&self) -> MoverClient<Channel> {
        MoverClient::new(self.0.clone())
    }

    /// Creates a ring of four slots, each of which is on all of `nodes`.
    async fn bootstrap(&self, nodes: &[&str]) {
        let create = request!(CreateRingRequest {
            external: true,
            slot_bits: 2,
            rf: nodes.len() as u32,
            grace_ms: Some(0)
        });
        self.admin().create_ring(create).await.unwrap();
        for node in nodes {
            self.admin().declare_node(declaration(node)).await.unwrap();
        }
        self.admin()
            .found_ring(request!(FoundRingRequest {}))
            .await
            .unwrap();
    }

    /// Declares and joins `node`, and returns the change's ID.
    async fn join(&self, node: &str) -> u64 {
        self.admin().declare_node(declaration(node)).await.unwrap();
        let join = request!(JoinNodeRequest {
            node: node.into(),
            accept: true
        });
        self.admin()
            .join_node(join)
            .await
            .unwrap()
            .into_inner()
            .change_id
    }

    async fn try_claim(
        &self,
        request: v1::ClaimTaskRequest,
    ) -> Result<Option<v1::MoveTask>, Status> {
        Ok(self.mover().claim_task(request).await?.into_inner().task)
    }

    /// Waits for a task, whose lease outlasts the test.
    async fn claim(&self) -> v1::MoveTask {
        let request = request!(ClaimTaskRequest {
            wait_ms: 4_000,
            lease_ms: 600_000
        });
        until("a task", || async {
            self.try_claim(request.clone()).await.unwrap()
        })
        .await
    }

    async fn finish(
        &self,
        request: v1::FinishTaskRequest,
    ) -> Result<v1::FinishTaskResponse, Status> {
        self.mover()
            .finish_task(request)
            .await
            .map(Response::into_inner)
    }

    async fn done(&self, task: &v1::MoveTask) -> v1::FinishTaskResponse {
        self.finish(ending(task, TaskResult::Done)).await.unwrap()
    }

    /// Completes tasks until it has claimed one of this kind.
    async fn work_until(&self, kind: &str) -> v1::MoveTask {
        let mut task = self.claim().await;
        while task.task != kind {
            task = match self.done(&task).await.next {
                Some(next) => next,
                None => self.claim().await,
            };
        }
        task
    }

    async fn moves(&self) -> v1::ListMovesResponse {
        self.mover()
            .list_moves(request!(ListMovesRequest {}))
            .await
            .unwrap()
            .into_inner()
    }

    async fn records(&self, action: &str) -> Vec<v1::AuditRecord> {
        let listed = self.admin().list_audit(request!(ListAuditRequest {})).await;
        let mut records = listed.unwrap().into_inner().records;
        records.retain(|record| record.action == action && record.outcome == "applied");
        records
    }
}
