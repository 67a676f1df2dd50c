//! The advice about nodes that were removed automatically, and about faulty ones that are not.

use annulus_membership::condition::Code;

use super::judged::Advice;
use crate::output::{
    render,
    views::{ConditionView, RingView},
};

pub(super) fn advice(ring: &RingView, code: Code, one: &ConditionView) -> Option<Advice> {
    let (message, node) = (&one.message, one.node.as_deref().unwrap_or("NODE"));
    Some(match code {
        Code::StoreBusy => Advice::new(format!(
            "stop the caller, then send SCRIPT KILL directly to the Redis server of {node}. If it answers \
             UNKILLABLE, the script has written: send SHUTDOWN NOSAVE and start Redis again, which loses \
             that server's entries"
        )),
        Code::StoreLoading => Advice::new(
            "the node_problem finding shows which. If it is loading, wait; on Redis, INFO persistence \
             shows the progress. Otherwise correct the password, ACL, certificate or client limit \
             that keeps the agent out",
        ),
        Code::AutoRemoveSuspended => Advice::new(
            "look for a common cause, such as a request that stops each node that it reaches, \
             and start the nodes again",
        ),
        Code::AutoRemoveBlocked => Advice::new(format!(
            "start {node} again, or follow the other findings about it"
        )),
        Code::AutoRemoveNoSpace => {
            Advice::new("free up space, or see `annulus node replace --help`")
        }
        Code::NodeMaintenance => Advice::new(format!(
            "start the agent of {node} again before then, or the node's entries are lost"
        ))
        .with_code("auto_remove_delayed")
        .with_message(format!(
            "{message}; its automatic removal waits until 30 s after the maintenance"
        )),
        Code::NodeAutoRemoved => {
            let mut message = message.clone();
            if let Some(at_ms) = one.since_ms {
                message += &format!(" {}", render::ago(at_ms.0));
            }
            if ring.mode().capabilities().recovers_lost_servers && ring.rf == 1 {
                message += "; its entries are lost";
            }
            Advice::new(format!(
                "find out why it failed, then join it again or add another node. This notice ends after a \
                 day, or with `annulus node forget RING {node}`"
            ))
            .with_message(message)
        }
        _ => return None,
    })
}
