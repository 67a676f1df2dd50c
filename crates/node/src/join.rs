//! `--join`: a node requests its own join, with its own credentials or an operator's.

use annulus_membership::names::ChangeKind;
use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_kv::AgentStatus;
use annulus_proto::v1::{self, ChangeState};
use annulus_ring::{NodeId, RingName};
use annulus_security::{Expiry, Role};
use annulus_util::Backoff;
use clap::Args;
use serde::Deserialize;
use tracing::{info, warn};

use annulus_cli_base::daemon::config::{self, File};
use annulus_cli_base::{
    exit::{Failure, Kind, Result},
    fill,
    input::Global,
    output::{expiry::certificate_warning, hints},
};

/// The keys of [`JoinArgs`] in a configuration file.
pub const KEYS: &str = "join operator_cert operator_key";
/// How often a data node checks whether the leader has accepted it. This makes no call.
pub const STATUS_INTERVAL: Duration = Duration::from_millis(250);
/// The longest delay between two reads of the ring, while the join is queued or the servers are unavailable.
pub(crate) const MAX_POLL_DELAY: Duration = Duration::from_secs(30);
/// The longest delay after a refusal, which usually lasts until an operator acts.
const MAX_REFUSAL_DELAY: Duration = Duration::from_secs(5 * 60);
/// The longest delay between two checks of the operator's certificate.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(60 * 60);

/// Flags with which a node joins its ring.
#[derive(Clone, Debug, Default, Args, Deserialize)]
#[serde(default)]
pub struct JoinArgs {
    /// Join the ring, unless the node is already a member
    #[arg(long)]
    pub join: bool,
    /// Operator certificate for --join under TLS (PEM)
    #[arg(long, value_name = "FILE")]
    operator_cert: Option<PathBuf>,
    /// The operator certificate's private key (PEM)
    #[arg(long, value_name = "FILE")]
    operator_key: Option<PathBuf>,
}

impl JoinArgs {
    pub fn merge(&self, file: &File) -> Result<Self> {
        let (mut args, file) = (self.clone(), file.parse::<Self>()?);
        fill!(args, file; operator_cert, operator_key);
        args.join |= file.join;
        let (cert, key) = (args.operator_cert.as_ref(), args.operator_key.as_ref());
        config::pair("operator", cert, key)?;
        Ok(args)
    }

    /// `global`, with the operator's certificate in place of the node's if there is one.
    pub fn as_operator(&self, global: &Global) -> Global {
        let mut global = global.clone();
        if self.operator_cert.is_some() {
            global.tls.tls_cert.clone_from(&self.operator_cert);
            global.tls.tls_key.clone_from(&self.operator_key);
        }
        global
    }

    /// Logs a warning, now and until the process ends, while the operator's certificate is overdue. It may
    /// stay unused for months, so no handshake would reveal that.
    pub(crate) fn watch_certificate(&self, global: &Global) {
        if self.operator_cert.is_none() {
            return;
        }
        let files = self.as_operator(global).tls;
        tokio::spawn(async move {
            loop {
                let expiry = files.load(None).ok().flatten().map(|tls| tls.expiry());
                if let Some(expiry) = &expiry
                    && let Some(warning) = certificate_warning("--operator-cert", expiry)
                {
                    warn!("{warning}; replace its files, or this node cannot join or drain itself");
                }
                let delay = expiry.map(|expiry| next_check(&expiry, SystemTime::now()));
                tokio::time::sleep(delay.unwrap_or(MAX_EXPIRY_DELAY)).await;
            }
        });
    }

    /// Makes the next step of `failure` name the flags of the credentials that were used.
    pub fn name_flags(&self, failure: Failure) -> Failure {
        if self.operator_cert.is_none() {
            return failure;
        }
        failure
            .with_flag("--tls-cert", "--operator-cert")
            .with_flag("--tls-key", "--operator-key")
    }
}

/// The time until a certificate becomes overdue or expires, but at most [`MAX_EXPIRY_DELAY`].
fn next_check(expiry: &Expiry, now: SystemTime) -> Duration {
    [expiry.renew_by, expiry.at]
        .into_iter()
        .filter_map(|at| at.duration_since(now).ok())
        .fold(MAX_EXPIRY_DELAY, Duration::min)
}

/// Whether the certificate in `global` is that of `node`, which the ring may allow to join and drain it.
pub fn is_node_certificate(global: &Global, node: &NodeId) -> Result<bool> {
    let identity = global.tls.load(None)?.map(|tls| tls.identity());
    Ok(identity
        .is_some_and(|identity| identity.role() == Role::Node && identity.name() == node.as_str()))
}

/// Fails if the certificate in `global` cannot join or drain `node`, whatever the ring allows.
pub fn check_role(global: &Global, ring: &RingName, node: &NodeId) -> Result {
    let Some(identity) = global.tls.load(None)?.map(|tls| tls.identity()) else {
        return Ok(());
    };
    let is_operator = matches!(identity.role(), Role::Operator | Role::Admin);
    if identity.covers(ring.as_str()) && (is_operator || is_node_certificate(global, node)?) {
        return Ok(());
    }
    Err(not_allowed(identity, ring))
}

pub fn not_allowed(identity: impl std::fmt::Display, ring: &RingName) -> Failure {
    Failure::usage(
        format!("{identity} may not join or drain nodes of ring {ring}"),
        format!(
            "allow a node's own certificate with `annulus ring self-service {ring} on`, or pass \
             --operator-cert and --operator-key with an operator's certificate for this ring"
        ),
    )
}

/// Fails unless `ring` is a cache ring. `what` names the kind of node.
pub(crate) fn check_cache(ring: &v1::RingStatus, what: &str) -> Result {
    if ring.kind.parse() == Ok(annulus_ring::RingKind::Cache) {
        return Ok(());
    }
    Err(Failure::refused(
        format!(
            "ring {} is durable, but {what} needs a cache ring",
            ring.ring
        ),
        "use a ring created with --kind cache",
    ))
}

/// Requests the join and returns its change ID, or `None` if the node is a member or about to become one.
pub async fn request(admin: &AdminClient, ring: &RingName, node: &NodeId) -> Result<Option<u64>> {
    let request = v1::JoinNodeRequest {
        ring: ring.to_string(),
        node: node.to_string(),
        ..Default::default()
    };
    match admin.join_node(request).await {
        Ok(accepted) => {
            info!(change = accepted.change_id, notes = ?accepted.notes, "requested the join");
            Ok(Some(accepted.change_id))
        }
        Err(AdminError::Refused { name, .. }) if name == "AlreadyMember" => Ok(None),
        // The usual advice is to retry with --accept, which a daemon does not have.
        Err(AdminError::Refused { name, message, .. })
            if ["CarriesAll", "ForeignKeys", "NotEnoughMemory"].contains(&name.as_str()) =>
        {
            let next = format!("to proceed anyway, run `annulus node join {ring} {node} --accept`");
            Err(Failure::rejected(&name, &message, &next))
        }
        // This passes once the agent has reached the leader and its store, so callers retry.
        Err(AdminError::Refused { name, message, .. }) if name == "KeysUnknown" => {
            Err(Failure::new(Kind::Unavailable, message, ""))
        }
        Err(error) => Err(error.into()),
    }
}

/// Joins a node. It logs every failure and tries again: the flag stays on across restarts, and must never stop a
/// node that holds data.
pub struct Joiner {
    args: JoinArgs,
    global: Global,
    pub ring: RingName,
    pub node: NodeId,
    /// Created on first use, so that a member starts even if the operator's certificate has expired.
    admin: Option<AdminClient>,
    /// The open change that makes this node a member, as last seen.
    change: Option<u64>,
}

/// What a data node does about its join, given the ring's status.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Request,
    /// Wait for this change, which makes the node a member.
    Follow(u64),
    /// Wait, because the ring does not list this process's incarnation.
    Wait,
    /// Stop, for this reason.
    End(&'static str),
}

impl Joiner {
    /// `args` must already be merged with the configuration file.
    pub fn new(args: &JoinArgs, global: &Global, ring: &RingName, node: &NodeId) -> Self {
        if args.join {
            args.watch_certificate(global);
        }
        Self {
            args: args.clone(),
            global: args.as_operator(global),
            ring: ring.clone(),
            node: node.clone(),
            admin: None,
            change: None,
        }
    }

    pub fn is_enabled(&self) -> bool {
        self.args.join
    }

    pub fn admin(&mut self) -> Result<AdminClient> {
        if let Some(admin) = &self.admin {
            return Ok(admin.clone());
        }
        check_role(&self.global, &self.ring, &self.node)?;
        Ok(self.admin.insert(self.global.admin()?).clone())
    }

    pub fn log(&self, failure: Failure) -> Kind {
        let failure = self.args.name_flags(failure);
        let reason = hints::fill(&failure.to_string(), self.ring.as_str());
        warn!(%reason, "cannot join yet, retrying");
        failure.kind()
    }

    /// For a node with durable data: runs until it has become a member, or an operator has aborted its join. It
    /// joins at most once, and never gives up its directory.
    pub async fn run(mut self, status: impl Fn() -> AgentStatus) {
        if !self.args.join {
            return;
        }
        let mut polls = Backoff::new(Duration::from_secs(1), MAX_POLL_DELAY);
        let mut refusals = Backoff::new(Duration::from_secs(2), MAX_REFUSAL_DELAY);
        let mut delay = STATUS_INTERVAL;
        let started_as = status().incarnation;
        loop {
            tokio::time::sleep(delay).await;
            let status = status();
            // The agent logs why it is not connected: an outage, a ring that does not exist yet, or a
            // directory that the leader refuses. A join must not go ahead in the name of a refused process.
            if status.linked_to.is_none() {
                delay = STATUS_INTERVAL;
                continue;
            }
            // A member makes no admin call. After a new registration, the view may be the old directory's.
            if status.member && status.incarnation == started_as {
                return;
            }
            delay = match self.advance(status.incarnation.0).await {
                Ok(true) => return,
                Ok(false) => polls.next_delay(),
                Err(failure) => match self.log(failure) {
                    Kind::Unavailable | Kind::Unknown => polls.next_delay(),
                    _ => refusals.next_delay(),
                },
            };
        }
    }

    /// Takes the next step. Returns whether it was the last.
    async fn advance(&mut self, incarnation: u64) -> Result<bool> {
        let admin = self.admin()?;
        let ring = admin.ring(&self.ring, Read::Linearizable).await?;
        match next_step(&ring, self.node.as_str(), incarnation, self.change) {
            Step::Request => self.change = request(&admin, &self.ring, &self.node).await?,
            Step::Follow(change) => self.change = Some(change),
            Step::Wait => {}
            Step::End(reason) => {
                info!(reason, "no join to request");
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn next_step(ring: &v1::RingStatus, node: &str, incarnation: u64, followed: Option<u64>) -> Step {
    let followed = ring
        .changes
        .iter()
        .find(|change| Some(change.id) == followed);
    match followed.map(v1::ChangeStatus::state) {
        Some(ChangeState::Done) => return Step::End("the join is done"),
        Some(ChangeState::Aborted) => return Step::End("the join was aborted"),
        _ => {}
    }
    let is_own =
        |known: &&v1::NodeStatus| known.node_id == node && known.incarnation == incarnation;
    let Some(own) = ring.nodes.iter().find(is_own) else {
        return Step::Wait;
    };
    if own.member {
        return Step::End("the node is a member");
    }
    open_join(ring, node).map_or(Step::Request, Step::Follow)
}

/// The open change that makes `node` a member.
pub(crate) fn open_join(ring: &v1::RingStatus, node: &str) -> Option<u64> {
    let open = ring.changes.iter().find(|change| {
        let joins = (ChangeKind::of(&change.kind) == ChangeKind::Join && change.node == node)
            || change.replacement.as_deref() == Some(node);
        joins && matches!(change.state(), ChangeState::Queued | ChangeState::Running)
    });
    open.map(|change| change.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ring that lists `n1` with incarnation 2, and has at most one change, whose ID is 7.
    fn ring(member: bool, join: Option<ChangeState>) -> v1::RingStatus {
        let change = |state: ChangeState| v1::ChangeStatus {
            id: 7,
            kind: "join".to_owned(),
            node: "n1".to_owned(),
            state: state.into(),
            ..Default::default()
        };
        v1::RingStatus {
            nodes: vec![v1::NodeStatus {
                node_id: "n1".to_owned(),
                incarnation: 2,
                member,
                ..Default::default()
            }],
            changes: Vec::from_iter(join.map(change)),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_registered_node_without_an_open_join_requests_one() {
        let step = |ring: &v1::RingStatus| next_step(ring, "n1", 2, None);
        assert_eq!(step(&ring(false, None)), Step::Request);
        assert!(matches!(step(&ring(true, None)), Step::End(_)));
        let mut queued = ring(false, Some(ChangeState::Queued));
        assert_eq!(step(&queued), Step::Follow(7));
        let change = &mut queued.changes[0];
        (change.kind, change.node) = ("replace".to_owned(), "n0".to_owned());
        assert_eq!(step(&queued), Step::Request);
        queued.changes[0].replacement = Some("n1".to_owned());
        assert_eq!(step(&queued), Step::Follow(7));
    }

    #[test]
    fn a_process_does_not_join_for_another_directory_with_its_name() {
        for member in [false, true] {
            assert_eq!(next_step(&ring(member, None), "n1", 3, None), Step::Wait);
        }
    }

    #[test]
    fn a_refused_join_is_requested_again_but_an_aborted_one_only_after_a_restart() {
        let refused = ring(false, Some(ChangeState::Refused));
        assert_eq!(next_step(&refused, "n1", 2, Some(7)), Step::Request);
        let aborted = ring(false, Some(ChangeState::Aborted));
        assert!(matches!(
            next_step(&aborted, "n1", 2, Some(7)),
            Step::End(_)
        ));
        assert_eq!(next_step(&aborted, "n1", 2, None), Step::Request);
    }

    #[test]
    fn the_operator_certificate_is_checked_when_it_becomes_overdue_and_when_it_expires() {
        let (start, minute) = (SystemTime::UNIX_EPOCH, Duration::from_secs(60));
        let expiry = Expiry {
            at: start + 8 * minute,
            renew_by: start + 6 * minute,
            intermediate_at: None,
            ca_at: start,
            ca_renew_by: start,
        };
        assert_eq!(next_check(&expiry, start), 6 * minute);
        assert_eq!(next_check(&expiry, start + 7 * minute), minute);
        assert_eq!(next_check(&expiry, start + 9 * minute), MAX_EXPIRY_DELAY);
    }

    #[test]
    fn advice_names_the_operator_flags_if_they_were_used() {
        let args = JoinArgs {
            operator_cert: Some("op.crt".into()),
            ..JoinArgs::default()
        };
        let failure = Failure::unavailable("", "check --tls-cert and --tls-key");
        let text = args.name_flags(failure).to_string();
        assert!(
            text.ends_with("--operator-cert and --operator-key"),
            "{text}"
        );
    }
}
