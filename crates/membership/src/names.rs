//! The states and kinds that status messages carry as text.
//!
//! A newer server may send a name that this version lacks, so each type keeps unknown names.

use std::fmt;

use serde::{Serialize, Serializer};

macro_rules! names {
    ($($(#[$doc:meta])* $type:ident { $($variant:ident = $name:literal,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $type {
            $(#[doc = concat!("`", $name, "`.")] $variant,)*
            /// Any other name.
            Other(String),
        }

        impl $type {
            /// The value with this name.
            #[must_use]
            pub fn of(name: &str) -> Self {
                match name {
                    $($name => Self::$variant,)*
                    _ => Self::Other(name.to_owned()),
                }
            }

            /// The name in protobuf and JSON.
            #[must_use]
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $name,)*
                    Self::Other(name) => name,
                }
            }
        }

        impl Default for $type {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(self.as_str())
            }
        }
    )*};
}

names! {
    /// What a change does.
    ChangeKind {
        Join = "join",
        Drain = "drain",
        Weight = "weight",
        Replace = "replace",
        Remove = "remove",
        Pin = "pin",
        Unpin = "unpin",
        Zone = "zone",
        DrainZone = "drain zone",
        Replication = "replication",
        Layout = "layout",
    }

    /// A member's lifecycle state, or that the node is only registered.
    NodeState {
        Registered = "registered",
        Joining = "joining",
        Copying = "copying",
        CatchingUp = "catching_up",
        Active = "active",
        Draining = "draining",
        Removed = "removed",
    }

    /// A member's liveness as operators see it.
    Liveness {
        Up = "up",
        Suspect = "suspect",
        Down = "down",
        Recovering = "recovering",
        Maintenance = "maintenance",
    }

    /// A task of an external ring's move.
    MoveTask {
        Unfence = "unfence",
        Activate = "activate",
        Cancel = "cancel",
        Fence = "fence",
        CatchUp = "catch_up",
        Copy = "copy",
        Delete = "delete",
    }

    /// What caused a move.
    MoveOrigin {
        Bootstrap = "bootstrap",
        Transition = "transition",
        Recovery = "recovery",
    }

    /// What the load balancer is doing.
    BalanceState {
        Off = "off",
        Measuring = "measuring",
        Idle = "idle",
        Balanced = "balanced",
        Limited = "limited",
        Full = "full",
        Suggesting = "suggesting",
        Moving = "moving",
        Waiting = "waiting",
        Unsupported = "unsupported",
    }

    /// What the load balancer waits for.
    BalanceWait {
        Change = "change",
        Paused = "paused",
        Degraded = "degraded",
        Unmeasured = "unmeasured",
        Capacity = "capacity",
        Plan = "plan",
    }
}
