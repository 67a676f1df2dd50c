//! Which roles may call each RPC. An RPC that is not listed is denied.

use crate::Role::{self, Admin, Backup, Client, Node, Operator, Server, Viewer};

/// How an RPC treats an identity that is limited to some rings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The RPC concerns no ring.
    Any,
    /// The RPC concerns the whole cluster, so a limited identity is denied.
    Cluster,
    /// The handler checks the ring or filters its response.
    Handler,
    /// Field 1 of the request names the ring.
    RingInField1,
    /// Field 2 of the request names the ring.
    RingInField2,
    /// The identity must be allowed to use every ring in the `WatchRequest`.
    WatchedRings,
    /// The identity must be allowed to use the ring of the node that serves the call.
    NodeRing,
}

/// The access rule of one RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Policy {
    /// The roles that may call the RPC.
    pub roles: &'static [Role],
    /// How the RPC treats an identity that is limited to some rings.
    pub scope: Scope,
    /// Whether the RPC counts toward the mutation rate limit.
    pub mutation: bool,
    /// Whether the listener buffers the whole request before the handler runs, to limit its size and to read
    /// its ring.
    pub buffered: bool,
}

impl Policy {
    /// Whether `role` may call the RPC.
    #[must_use]
    pub fn allows(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }
}

const EVERYONE: &[Role] = &Role::ALL;
const VIEWERS: &[Role] = &[Viewer, Operator, Admin, Server];
const OPERATORS: &[Role] = &[Operator, Admin];

/// The rule for data requests. Nodes may make them too, because they forward misrouted requests.
pub(crate) const DATA: Policy = unbuffered(&[Client, Node], Scope::NodeRing);

const fn read(roles: &'static [Role], scope: Scope) -> Policy {
    Policy {
        roles,
        scope,
        mutation: false,
        buffered: true,
    }
}

const fn change(roles: &'static [Role], scope: Scope) -> Policy {
    Policy {
        mutation: true,
        ..read(roles, scope)
    }
}

const fn unbuffered(roles: &'static [Role], scope: Scope) -> Policy {
    Policy {
        buffered: false,
        ..read(roles, scope)
    }
}

/// The rule for a path such as `/annulus.v1.Admin/JoinNode`.
#[must_use]
pub fn lookup(path: &str) -> Option<Policy> {
    Some(match split(path)? {
        ("annulus.v1.Admin", method) => admin(method)?,
        ("annulus.v1.Mover", "ListMoves") => read(VIEWERS, Scope::RingInField1),
        // These have no rate limit, because a refused call could leave slots fenced.
        ("annulus.v1.Mover", "ClaimTask") => read(OPERATORS, Scope::RingInField2),
        ("annulus.v1.Mover", "RenewTask" | "FinishTask" | "AuditStores") => {
            read(OPERATORS, Scope::RingInField1)
        }
        ("annulus.v1.Watch", "Watch") => read(EVERYONE, Scope::WatchedRings),
        ("annulus.v1.Watch", "ReportApplied") | ("annulus.v1.Lookup", "Lookup") => {
            read(EVERYONE, Scope::RingInField1)
        }
        ("annulus.v1.Link", "Open") => unbuffered(&[Node], Scope::Handler),
        ("annulus.v1.Link", "ConfirmPermit") => read(&[Node], Scope::RingInField1),
        (
            "annulus.v1.Raft",
            "Append" | "Vote" | "PreVote" | "InstallSnapshot" | "TransferLeader" | "Propose"
            | "Enlist" | "ReadIndex" | "Inspect" | "StreamAppend",
        ) => unbuffered(&[Server], Scope::Cluster),
        (
            "annulus.v1.Peer",
            "Pull" | "Tail" | "Digest" | "FencedTail" | "Sift" | "Leaves" | "Compare" | "Shadow"
            | "Identify" | "ReadBatch" | "Stage" | "Collect" | "Witness" | "FetchView",
        )
        | ("annulus.kv.v1.Replica", "Replicate" | "ConfirmReign" | "HowFar" | "ListServices") => {
            unbuffered(&[Node], Scope::NodeRing)
        }
        ("annulus.shard.v1.Shard", "Step" | "Inspect" | "Measure" | "Probe") => {
            unbuffered(OPERATORS, Scope::NodeRing)
        }
        ("annulus.shard.v1.Shard", "Read") => unbuffered(&[Node], Scope::NodeRing),
        ("annulus.kv.v1.Kv", "Get" | "Put" | "Delete" | "Batch" | "Txn") => DATA,
        // The handlers of these show an operator only whether keys exist.
        ("annulus.kv.v1.Export", "ReadPages" | "ReadTags") => {
            unbuffered(&[Backup, Client, Node, Operator, Admin], Scope::NodeRing)
        }
        ("annulus.kv.v1.Export", "ImportKeys" | "ImportTag") => {
            unbuffered(&[Client, Node, Operator, Admin], Scope::NodeRing)
        }
        ("grpc.health.v1.Health", "Check" | "List" | "Watch") => read(EVERYONE, Scope::Any),
        (
            "grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection",
            "ServerReflectionInfo",
        ) => unbuffered(EVERYONE, Scope::Any),
        _ => return None,
    })
}

fn admin(method: &str) -> Option<Policy> {
    Some(match method {
        "GetSnapshot" | "GetDecodedSnapshot" => read(EVERYONE, Scope::RingInField1),
        "GetClusterStatus" | "GetUpgradeStatus" | "ListRings" => read(VIEWERS, Scope::Handler),
        // The handlers of these admit a node only for its own join and drain, on a ring that allows that.
        "JoinNode" | "DrainNode" | "AbortChange" => {
            change(&[Node, Operator, Admin], Scope::RingInField2)
        }
        "GetRing" => read(
            &[Node, Viewer, Operator, Admin, Server],
            Scope::RingInField2,
        ),
        "OkToRestart" | "GetSlotsAtRisk" | "ListChanges" | "WaitChange" | "ListPlans"
        | "GetPlan" | "ExplainRange" | "ExplainChange" | "WhyKept" | "ListEpochs"
        | "GetRecovery" | "GetBalance" | "PlanRepartition" => read(VIEWERS, Scope::RingInField1),

        "ListAudit" => read(OPERATORS, Scope::Handler),
        "CreateRing" | "FoundRing" | "SetSelfService" | "ReplaceNode" | "RemoveNode"
        | "SetWeight" | "SetZone" | "DrainZone" | "SetReplication" | "ConvertRing"
        | "PinRanges" | "UnpinRanges" | "MaintainNode" | "SettleTransition" | "PauseRing"
        | "HoldRing" | "DiscardRetained" | "SetAutoRemove" | "SetLiveness" | "DeleteRing"
        | "ForgetNode" | "SetRetention" | "MakePlan" | "CommitPlan" | "DropPlan" | "AdoptRing"
        | "AbortRepartition" | "SetBalance" | "RunNodeTask" | "DeclareNode" | "SetAvailability"
        | "SetOwner" | "SetMoveLimit" | "EvenOwners" | "SetWarmUp" => {
            change(OPERATORS, Scope::RingInField2)
        }

        "BeginRecovery" => change(&[Admin], Scope::RingInField2),
        "SaveBackup" => change(&[Admin, Backup], Scope::Cluster),
        "ListRevoked" => read(&[Admin], Scope::Cluster),
        "InitCluster" | "FinalizeUpgrade" | "VerifyState" | "AddServer" | "RemoveServer"
        | "ReplaceServer" | "SetServerAddress" | "TransferLeadership" | "RevokeIdentity"
        | "RestoreIdentity" => change(&[Admin], Scope::Cluster),
        _ => return None,
    })
}

/// The service and method of a path.
pub(crate) fn split(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix('/')?.split_once('/')
}
