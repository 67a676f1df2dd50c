//! Findings about nodes that were removed automatically, and about faulty ones that are not.

use annulus_membership::condition::Code;

use super::{Check, Status, conditions};
use crate::output::{render, views::RingView};

pub(super) fn findings(check: &mut Check, ring: &RingView) {
    let name = Some(ring.ring.as_str());
    for (code, condition) in conditions(ring) {
        let (message, node) = (
            &condition.message,
            condition.node.as_deref().unwrap_or("NODE"),
        );
        match code {
            Code::StoreBusy => {
                let remedy = format!(
                    "stop the caller, then send SCRIPT KILL directly to the Redis server of {node}. If it answers \
                     UNKILLABLE, the script has written: send SHUTDOWN NOSAVE and start Redis again, which loses \
                     that server's entries"
                );
                check.add(Status::Critical, "store_busy", name, message, remedy);
            }
            Code::StoreLoading => {
                let remedy = "the node_problem finding shows which. If it is loading, wait; on Redis, INFO persistence \
                              shows the progress. Otherwise correct the password, ACL, certificate or client limit \
                              that keeps the agent out";
                check.warn("store_loading", name, message, remedy);
            }
            Code::AutoRemoveSuspended => {
                let remedy = "look for a common cause, such as a request that stops each node that it reaches, \
                              and start the nodes again";
                check.warn("auto_remove_suspended", name, message, remedy);
            }
            Code::AutoRemoveBlocked => {
                let remedy = format!("start {node} again, or follow the other findings about it");
                check.warn("auto_remove_blocked", name, message, remedy);
            }
            Code::NodeMaintenance
                if (ring.mode(), ring.rf) == ("cache", 1) && ring.removes_automatically =>
            {
                let message = format!(
                    "{message}; its automatic removal waits until 30 s after the maintenance"
                );
                let remedy = format!(
                    "start the agent of {node} again before then, or the node's entries are lost"
                );
                check.add(Status::Notice, "auto_remove_delayed", name, message, remedy);
            }
            Code::NodeAutoRemoved => {
                let message = match &condition.since_ms {
                    Some(at_ms) => format!("{message} {}", render::ago(at_ms.0)),
                    None => message.clone(),
                };
                let message = match (ring.mode(), ring.rf) {
                    ("cache", 1) => format!("{message}; its entries are lost"),
                    _ => message,
                };
                let remedy = format!(
                    "find out why it failed, then join it again or add another node. This notice ends after a \
                     day, or with `annulus node forget RING {node}`"
                );
                check.add(Status::Notice, "node_auto_removed", name, message, remedy);
            }
            _ => {}
        }
    }
}
