//! Public paths of the argument types. Each is defined beside its command; new ones need no entry.

pub use crate::{
    commands::{
        Cli, Command,
        cluster::{ClusterCommand, upgrade::UpgradeCommand},
        follow::ChangeArgs,
        lookup::LookupArgs,
        node::{ForcedRemovalArgs, NodeCommand},
        ring::{ConvertArgs, CreateArgs, Kind, RangeArgs, ReplicationArgs, RingCommand},
        status::StatusArgs,
        watch::WatchArgs,
        watchers::WatchersArgs,
        zone::ZoneCommand,
    },
    daemons::{config::DEFAULT_WEIGHT, copying, relay::RelayArgs, serve::ServeArgs},
    dev::DevArgs,
    input::{DEFAULT_ENDPOINTS, Global, key::KeyArgs, slots, values::parse_duration},
    logging::LogFormat,
    output::render::Output,
};

/// Arguments of `explain` and `why-kept`.
pub mod explain {
    pub use crate::commands::{explain::ExplainCommand, why_kept::WhyKeptArgs};
}

/// Arguments of `kv`.
pub mod kv {
    pub use crate::{
        commands::kv::{KvCommand, KvLoadArgs},
        daemons::kv_node::KvServeArgs,
    };
}

/// Arguments of `simulate` and `compare`.
pub mod placement {
    pub use crate::commands::simulate::{
        CompareArgs, KeyArgs, NodeArgs, ReportArgs, SimulateArgs, SimulateCommand, SimulateRun,
        SourceArgs, TraceArgs,
    };
}

/// Arguments of `plan`.
pub mod plan {
    pub use crate::commands::plan::{ConfirmArgs, EstimateArgs, PlanCommand};
}

/// Arguments of `redis`.
pub mod redis {
    pub use crate::daemons::redis::{RedisCommand, RedisServeArgs};
}
