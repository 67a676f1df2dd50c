//! The printed forms of the control plane's status.
//!
//! Scripts read these fields from `-o json`, so add fields but never rename them. See
//! `crate::output::render` for why 64-bit numbers are strings.

mod balance;
mod change;
mod cluster;
mod external;
mod node;
mod ring;

pub use annulus_control_plane::names::{
    BalanceState, BalanceWait, ChangeKind, Liveness, MoveOrigin, MoveTask, NodeState,
};

pub(crate) use self::change::write_changes;
pub use self::{
    balance::{BalanceView, NodeBalanceView, RoundView, SlotMoveView, TransferView},
    change::{BatchView, ChangeState, ChangeView, RepartitionView, TransitionView},
    cluster::{ClusterView, FreshnessView, ServerView},
    external::{ExternalView, MoveView, write_moves},
    node::{NodeView, nodes_by_state, write_nodes},
    ring::{EpochCountView, PinView, RingView, StateLossView, WarmUpView},
};
pub use crate::output::{
    conditions::{ConditionView, Health, Severity},
    load::{HotRangeView, LoadView, RingSkewView, SkewView},
    tls::TlsView,
};
