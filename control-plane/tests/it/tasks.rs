//! Node tasks, and other calls that need connected agents, across retries and elections.

use std::time::Duration;

use annulus_proto::v1;
use annulus_test_doubles::servers::*;
use tokio::task::JoinHandle;
use tonic::{Code, Request, Status};

use crate::divergence::restart;

/// One server, and a ring whose only member is node "a".
struct Fixture {
    cluster: Cluster,
    hello: v1::Hello,
    request: v1::NodeTaskRequest,
}

type Attempt = JoinHandle<Result<v1::NodeTaskResponse, Status>>;

impl Fixture {
    async fn start(feature_level: u32) -> (Self, Agent) {
        let cluster = Cluster::start(1, |_| {}).await;
        cluster.init_at(feature_level).await;
        let ring = v1::CreateRingRequest {
            rf: 1,
            accept: true,
            ..create("r")
        };
        cluster.admin(1).create_ring(ring).await.unwrap();
        let mut hello = hello("a");
        let agent = Agent::start(&cluster, hello.clone()).await;
        hello.incarnation = agent.welcomed().await.incarnation;
        hello.empty = false;
        cluster.admin(1).found_ring(found(&["a"])).await.unwrap();
        let request = v1::NodeTaskRequest {
            request_id: fresh_id(),
            ring: "r".to_owned(),
            node: "a".to_owned(),
            task: v1::NodeTask::AcceptOldData.into(),
        };
        (
            Self {
                cluster,
                hello,
                request,
            },
            agent,
        )
    }

    /// Stops the agent and starts a new term, whose leader knows only the log.
    async fn elect_without(&mut self, agent: Agent) {
        drop(agent);
        restart(&mut self.cluster, 1).await;
        self.cluster.leader().await;
    }

    async fn connect(&self) -> Agent {
        let agent = Agent::start(&self.cluster, self.hello.clone()).await;
        agent.welcomed().await;
        agent
    }

    fn attempt(&self) -> Attempt {
        let (mut admin, request) = (self.cluster.admin(1), self.request.clone());
        tokio::spawn(async move { Ok(admin.run_node_task(request).await?.into_inner()) })
    }

    fn audited(&self) -> Vec<&'static str> {
        self.cluster.server(1).node().shared().read(|state, _| {
            let records = state.audit.records().into_iter();
            let own = records.filter(|record| record.action.name == "accept_old_data");
            own.map(|record| record.verdict.as_str()).collect()
        })
    }
}

async fn received(agent: &Agent, index: usize) -> u64 {
    let heard = agent
        .wait("a task", |heard| heard.tasks.len() > index)
        .await;
    heard.tasks[index].id
}

/// Answers the agent's task number `index`. Without `changed`, the task fails.
async fn answer(agent: &Agent, index: usize, changed: Option<bool>) {
    agent.finish_task(v1::TaskResult {
        id: received(agent, index).await,
        done: changed.map(|changed| v1::NodeTaskResponse {
            changed,
            ..Default::default()
        }),
        ..Default::default()
    });
}

async fn failure(attempt: Attempt) -> String {
    cause(&attempt.await.unwrap().unwrap_err()).0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_that_may_have_run_is_never_refused() {
    let (mut fixture, agent) = Fixture::start(0).await;
    let first = fixture.attempt();
    received(&agent, 0).await;
    first.abort();
    fixture.elect_without(agent).await;
    assert_eq!(failure(fixture.attempt()).await, "UnknownOutcome");

    let agent = fixture.connect().await;
    let retry = fixture.attempt();
    answer(&agent, 0, None).await;
    assert_eq!(failure(retry).await, "UnknownOutcome");

    let retry = fixture.attempt();
    answer(&agent, 1, Some(false)).await;
    let message = retry.await.unwrap().unwrap().message;
    assert!(message.contains("an earlier attempt"), "{message}");
    assert_eq!(fixture.audited(), ["started", "applied"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hedged_and_repeated_attempts_run_a_task_once() {
    let (mut fixture, agent) = Fixture::start(0).await;
    let attempts = [(); 3].map(|()| fixture.attempt());
    answer(&agent, 0, Some(true)).await;
    for attempt in attempts {
        assert!(attempt.await.unwrap().unwrap().changed);
    }
    assert_eq!(agent.wait("its tasks", |_| true).await.tasks.len(), 1);
    fixture.elect_without(agent).await;
    assert!(!fixture.attempt().await.unwrap().unwrap().changed);
    assert_eq!(fixture.audited(), ["started", "applied"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_keeps_its_request_id_from_other_requests() {
    let (mut fixture, agent) = Fixture::start(0).await;
    let attempt = fixture.attempt();
    answer(&agent, 0, Some(true)).await;
    attempt.await.unwrap().unwrap();
    fixture.request.task = v1::NodeTask::ClearDamage.into();
    assert_eq!(failure(fixture.attempt()).await, "RequestIdReused");
    assert_eq!(agent.wait("its tasks", |_| true).await.tasks.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_attempt_of_a_refused_task_does_not_run() {
    let (mut fixture, agent) = Fixture::start(0).await;
    let first = fixture.attempt();
    answer(&agent, 0, None).await;
    assert_eq!(failure(first).await, "TaskFailed");
    assert_eq!(failure(fixture.attempt()).await, "TaskFailed");
    fixture.elect_without(agent).await;
    let _agent = fixture.connect().await;
    assert_eq!(failure(fixture.attempt()).await, "TaskFailed");
    assert_eq!(fixture.audited(), ["started", "rejected"]);
}

fn hurried<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(Duration::from_secs(2));
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_decides_nothing_until_its_agents_have_had_time_to_connect() {
    let (mut fixture, agent) = Fixture::start(7).await;
    fixture.elect_without(agent).await;
    let [mut one, mut two, mut three] = [1; 3].map(|id| fixture.cluster.admin(id));
    let question = v1::OkToRestartRequest {
        ring: "r".to_owned(),
        nodes: Vec::new(),
    };
    let (task, upgrade, restart) = tokio::join!(
        one.run_node_task(hurried(fixture.request.clone())),
        two.finalize_upgrade(hurried(v1::FinalizeUpgradeRequest {})),
        three.ok_to_restart(hurried(question)),
    );
    for status in [
        task.unwrap_err(),
        upgrade.unwrap_err(),
        restart.unwrap_err(),
    ] {
        assert_eq!(
            cause(&status),
            ("NodesReconnecting".to_owned(), Code::Unavailable)
        );
    }
    assert_eq!(failure(fixture.attempt()).await, "NodeNotConnected");
    assert_eq!(fixture.audited(), ["rejected"]);
}
