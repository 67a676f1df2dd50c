//! Findings about the services of an exclusive ring.

use annulus_membership::condition::Code;

use super::{Check, Status, judged::Advice};
use crate::output::{
    render,
    views::{ConditionView, RingView},
};

pub(super) fn advice(code: Code, one: &ConditionView) -> Option<Advice> {
    match code {
        Code::StateLost => {
            let remedy = "restore any state that was only in its memory; to keep it next time, call the \
                          middleware's shutdown on SIGTERM, and keep the sidecar running until it returns. This \
                          finding ends after 15 minutes, and `annulus audit` keeps it";
            let when = render::ago(one.since_ms?.0);
            Some(Advice::new(remedy).with_message(format!("{} {when}", one.message)))
        }
        Code::WebsocketsUnchecked => Some(Advice::new(
            "set the middleware's grace in every service: WithGrace in Go, routeConnections in \
             Node.js, or Options::grace in Rust",
        )),
        _ => None,
    }
}

pub(super) fn findings(check: &mut Check, ring: &RingView) {
    let name = Some(ring.ring.as_str());
    if let Some(first) = ring.open_hooks.first() {
        let message = format!(
            "{} service(s), such as {first}, take hooks from any caller, who can read and delete their state",
            ring.open_hooks.len()
        );
        let remedy = "set ANNULUS_HOOK_SECRET for the sidecars, and then for the services, without \
                      ANNULUS_HOOK_SECRET_OPTIONAL";
        check.add(Status::Notice, "hook_secret_missing", name, message, remedy);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_hooks_are_a_notice() {
        for open_hooks in [vec![], vec!["n1".to_owned()]] {
            let ring = RingView {
                open_hooks,
                ..RingView::default()
            };
            let mut check = Check::new("test", "");
            findings(&mut check, &ring);
            let text = serde_json::to_string(&super::super::Report::new([check])).expect("JSON");
            assert_eq!(
                text.contains("hook_secret_missing"),
                !ring.open_hooks.is_empty()
            );
        }
    }
}
