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
                          middleware's shutdown on SIGTERM and run the sidecar with --drain-on-exit. This \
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
    let is_remote = |node: &&String| {
        let service = ring.nodes.iter().find(|one| one.node == **node);
        service.is_some_and(|one| one.service.as_deref().is_some_and(|it| !is_loopback(it)))
    };
    let open = Vec::from_iter(ring.open_hooks.iter().filter(is_remote));
    if let Some(first) = open.first() {
        let message = format!(
            "{} service(s), such as {first}, take hooks from any caller, who can read and delete their state",
            open.len()
        );
        let remedy = "set ANNULUS_HOOK_SECRET for the sidecars, and then for the services";
        check.add(Status::Notice, "hook_secret_missing", name, message, remedy);
    }
}

fn is_loopback(address: &str) -> bool {
    let socket = address.parse::<std::net::SocketAddr>();
    socket.is_ok_and(|socket| socket.ip().is_loopback()) || address.starts_with("localhost:")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::views::NodeView;

    #[test]
    fn open_hooks_are_a_notice_only_beyond_loopback() {
        for (address, is_noticed) in [
            ("127.0.0.2:80", false),
            ("[::1]:80", false),
            ("localhost:80", false),
            ("10.0.0.1:80", true),
            ("localhost.example:80", true),
        ] {
            let node = NodeView {
                node: "n1".to_owned(),
                service: Some(address.to_owned()),
                ..NodeView::default()
            };
            let ring = RingView {
                nodes: vec![node],
                open_hooks: vec!["n1".to_owned()],
                ..RingView::default()
            };
            let mut check = Check::new("test", "");
            findings(&mut check, &ring);
            let text = serde_json::to_string(&super::super::Report::new([check])).expect("JSON");
            assert_eq!(
                text.contains("hook_secret_missing"),
                is_noticed,
                "{address}"
            );
        }
    }
}
