//! The table of ring kinds: a server accepts exactly the operations that it lists.

use annulus_membership::{Mode, Operation, balance::Measure};
use annulus_proto::v1::{self, planned_change::Change};
use annulus_ring::{FeatureLevel, Strategy};
use annulus_test_doubles::servers::{Admin, Agent, Cluster, cause, fresh_id, hello};
use futures::future::join_all;
use tonic::Status;

const OPERATIONS: [Operation; 16] = [
    Operation::ChangeRf,
    Operation::Convert,
    Operation::Layout(Strategy::Slots),
    Operation::Layout(Strategy::Tokens { count: 1 }),
    Operation::Layout(Strategy::Rendezvous),
    Operation::Layout(Strategy::Jump),
    Operation::ChangeLayout,
    Operation::Balance(Measure::Requests),
    Operation::Balance(Measure::Bytes),
    Operation::Balance(Measure::Keys),
    Operation::WarmUp,
    Operation::SafetyWindow,
    Operation::FailureDetection,
    Operation::Maintenance,
    Operation::Rebuild,
    Operation::SelfService,
];

/// Each mode with one replica and with several, which an exclusive ring cannot have.
const KINDS: [(Mode, u8); 7] = [
    (Mode::Durable, 1),
    (Mode::Durable, 3),
    (Mode::Cache, 1),
    (Mode::Cache, 3),
    (Mode::Exclusive, 1),
    (Mode::External, 1),
    (Mode::External, 3),
];

/// The reasons that say that a ring lacks an operation. Any other failure is a fault of the test's request.
const REFUSALS: [&str; 8] = [
    "CannotBalance",
    "CannotRebuild",
    "FeatureLevelTooLow",
    "NotACache",
    "NotDurable",
    "NotForExclusive",
    "NotForExternal",
    "UnsupportedByLayout",
];

/// A request about `ring`. Other fields keep their defaults.
macro_rules! request {
    ($ring:expr, $message:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut message = <v1::$message>::default();
        message.ring.push_str($ring);
        $(message.$field = $value;)*
        message
    }};
}

fn creation(ring: &str, mode: Mode, rf: u8, operation: Operation) -> v1::CreateRingRequest {
    let mut create = request!(
        ring,
        CreateRingRequest {
            slot_bits: 2,
            rf: rf.into(),
            kind: mode.kind().to_string(),
            exclusive: mode == Mode::Exclusive,
            external: mode == Mode::External,
        }
    );
    if operation == Operation::WarmUp {
        create.warm_up = Some(v1::WarmUp {
            limit_ms: Some(60_000),
            hit_ratio_permille: 0,
        });
    }
    match operation {
        Operation::Layout(layout) => layout.name().clone_into(&mut create.layout),
        Operation::SafetyWindow => create.safety_window_ms = Some(60_000),
        _ => {}
    }
    create
}

/// Bootstraps `ring` on the nodes a, b and c, and returns their agents, if it has any.
async fn bootstrap(cluster: &Cluster, admin: &mut Admin, ring: &str, mode: Mode) -> Vec<Agent> {
    let nodes = ["a", "b", "c"].map(String::from);
    let mut agents = Vec::new();
    for node in &nodes {
        let address = format!("{node}.example:8000");
        if mode == Mode::External {
            let declare = request!(
                ring,
                DeclareNodeRequest {
                    node: node.clone(),
                    address: address,
                    zone: node.clone(),
                }
            );
            admin.declare_node(declare).await.unwrap();
            continue;
        }
        let mut hello = hello(node);
        ring.clone_into(&mut hello.ring);
        if mode == Mode::Exclusive {
            (hello.supports_exclusive, hello.service) = (true, address);
        }
        let agent = Agent::start(cluster, hello).await;
        agent.welcomed().await;
        agents.push(agent);
    }
    let found = request!(
        ring,
        FoundRingRequest {
            nodes: nodes.into()
        }
    );
    admin.found_ring(found).await.unwrap();
    agents
}

/// Creates `ring`, and uses `operation` on it.
async fn attempt(
    cluster: &Cluster,
    mut admin: Admin,
    ring: &str,
    (mode, rf): (Mode, u8),
    operation: Operation,
) -> Result<(), Status> {
    admin
        .create_ring(creation(ring, mode, rf, operation))
        .await?;
    let _agents = match operation {
        Operation::ChangeRf
        | Operation::Convert
        | Operation::ChangeLayout
        | Operation::Maintenance
        | Operation::Rebuild => bootstrap(cluster, &mut admin, ring, mode).await,
        _ => Vec::new(),
    };
    let maintain = request!(
        ring,
        MaintainRequest {
            node: "a".into(),
            for_ms: Some(60_000),
            accept: true,
        }
    );
    let response = match operation {
        Operation::Layout(_) | Operation::WarmUp | Operation::SafetyWindow => return Ok(()),
        Operation::ChangeRf => {
            let change = request!(ring, SetReplicationRequest { rf: 2, w: 2, r: 2 });
            admin.set_replication(change).await
        }
        Operation::Convert => {
            let double = request!(ring, ConvertRequest { double: true });
            admin.convert_ring(double).await
        }
        Operation::ChangeLayout => {
            let change = request!(
                ring,
                ConvertRequest {
                    layout: Some("tokens".into())
                }
            );
            admin.convert_ring(change).await
        }
        Operation::Balance(measure) => {
            let by = match measure {
                // Naming a measure needs a later level than balancing by requests.
                Measure::Requests => v1::BalanceMeasure::Unspecified,
                Measure::Bytes => v1::BalanceMeasure::Bytes,
                Measure::Keys => v1::BalanceMeasure::Keys,
            };
            let on = request!(
                ring,
                SetBalanceRequest {
                    mode: v1::BalanceMode::On.into(),
                    by: by.into(),
                }
            );
            admin.set_balance(on).await
        }
        Operation::FailureDetection => {
            let remove = request!(
                ring,
                AutoRemoveRequest {
                    after_ms: Some(3_600_000),
                    accept: true
                }
            );
            admin.set_auto_remove(remove).await
        }
        Operation::Maintenance => admin.maintain_node(maintain).await,
        Operation::Rebuild => {
            // Only a member that is down or in maintenance is rebuilt, but some rings have no maintenance.
            let _ = admin.maintain_node(maintain).await;
            let dead = v1::Burial {
                stopped: Some("its disk has failed".into()),
                ..Default::default()
            };
            let rebuild = request!(
                ring,
                ReplaceNodeRequest {
                    node: "a".into(),
                    by: "a".into(),
                    burial: Some(dead),
                }
            );
            admin.replace_node(rebuild).await
        }
        Operation::SelfService => {
            let allow = request!(
                ring,
                SetSelfServiceRequest {
                    allowed: Some(true)
                }
            );
            admin.set_self_service(allow).await
        }
    };
    response.map(drop)
}

async fn server_at(level: u32) -> Cluster {
    let cluster = Cluster::start(1, |_| {}).await;
    cluster.init_at(level).await;
    cluster
}

/// The cells in which a server at `level` contradicts the table.
async fn contradictions(level: u32) -> Vec<String> {
    let cluster = &server_at(level).await;
    let columns = KINDS.map(|(mode, rf)| async move {
        let (admin, mut found) = (cluster.admin(1), Vec::new());
        for (row, operation) in OPERATIONS.into_iter().enumerate() {
            let ring = format!("{}-{rf}-{row}", mode.as_str());
            let result = attempt(cluster, admin.clone(), &ring, (mode, rf), operation).await;
            let first = mode.first_level(operation, rf);
            let is_listed = first.is_some_and(|first| first.0 <= level);
            let agrees = match &result {
                Ok(()) => is_listed,
                Err(status) => !is_listed && REFUSALS.contains(&cause(status).0.as_str()),
            };
            if !agrees {
                let result = result.map_err(|status| status.message().to_owned());
                found.push(format!(
                    "level {level}, {mode:?}, rf {rf}, {operation:?}: listed from {first:?}, got {result:?}"
                ));
            }
        }
        found
    });
    join_all(columns).await.concat()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_accepts_exactly_what_the_table_lists() {
    let levels = FeatureLevel::FLOOR.0..=FeatureLevel::NEWEST.0;
    let found = join_all(levels.map(contradictions)).await.concat();
    assert!(found.is_empty(), "{found:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_says_which_external_rings_support_the_operation() {
    let assert_limits = |operation: Operation, status: Status| {
        assert_eq!(cause(&status).0, "NotForExternal");
        let limit = match operation {
            Operation::Layout(_) => "use slots or tokens",
            Operation::ChangeLayout => "the one that it was created with",
            Operation::Maintenance => "maintenance with one replica",
            _ => "except by bytes and with one replica",
        };
        assert!(status.message().contains(limit), "{status:?}");
    };
    for level in [FeatureLevel::FLOOR.0, FeatureLevel::NEWEST.0] {
        let cluster = server_at(level).await;
        let mut admin = cluster.admin(1);
        for (ring, rf, operation) in [
            ("jump", 1, Operation::Layout(Strategy::Jump)),
            ("layout", 1, Operation::ChangeLayout),
            ("maintenance", 1, Operation::Maintenance),
            ("balance", 3, Operation::Balance(Measure::Bytes)),
        ] {
            let kind = (Mode::External, rf);
            let result = attempt(&cluster, admin.clone(), ring, kind, operation).await;
            assert_limits(operation, result.unwrap_err());
        }

        let shown = admin.get_balance(request!("balance", GetBalanceRequest {}));
        assert_limits(Operation::Balance(Measure::Bytes), shown.await.unwrap_err());

        let change = Some(Change::Layout(v1::PlannedLayout {
            layout: "tokens".into(),
            tokens: None,
        }));
        let plan = request!(
            "layout",
            MakePlanRequest {
                changes: vec![v1::PlannedChange { change }]
            }
        );
        assert_limits(
            Operation::ChangeLayout,
            admin.make_plan(plan).await.unwrap_err(),
        );

        let retried = request!(
            "layout",
            ConvertRequest {
                request_id: fresh_id(),
                layout: Some("tokens".into()),
            }
        );
        for request in [retried.clone(), retried] {
            let result = admin.convert_ring(request).await;
            assert_limits(Operation::ChangeLayout, result.unwrap_err());
        }

        let soak = request!(
            "soak",
            CreateRingRequest {
                external: true,
                soak_ms: Some(1)
            }
        );
        let status = admin.create_ring(soak).await.unwrap_err();
        assert!(status.message().contains("a soak"), "{status:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_measure_recommends_requests_only_where_they_are_accepted() {
    let cluster = server_at(FeatureLevel::NEWEST.0).await;
    for (ring, kind, advice) in [
        ("single", (Mode::Durable, 1), "use more replicas"),
        ("durable", (Mode::Durable, 3), "only by requests"),
        ("cache", (Mode::Cache, 3), "only by requests"),
        ("exclusive", (Mode::Exclusive, 1), "only by requests"),
    ] {
        let by_bytes = Operation::Balance(Measure::Bytes);
        let result = attempt(&cluster, cluster.admin(1), ring, kind, by_bytes).await;
        let status = result.unwrap_err();
        assert_eq!(cause(&status).0, "CannotBalance");
        assert!(status.message().contains(advice), "{ring}: {status:?}");
    }
}
