//! `annulus apply`: makes a ring match a file.
//!
//! The command keeps no state. Each step starts from a new comparison with the ring as it will be after
//! its open changes, so a repeated run continues an interrupted one.

mod compare;
mod external;
pub mod file;
mod report;
mod revert;
#[cfg(test)]
mod tests;

use std::{path::PathBuf, time::Duration};

use annulus_client::{AdminClient, AdminError, admin::Read};
use annulus_proto::{
    risk::{Consent, Risk},
    v1,
};
use annulus_ring::{NodeId, RingName};
use clap::Args;
use tokio::time::Instant;

use self::{
    compare::{Action, Difference, Line, Times, compare, creation},
    file::{Limit, RingFile, Time, similar},
    report::{Report, State},
};
use super::{
    plan::{
        projection::Projection,
        submit::{Submitted, keep_running, memory_warnings, submit, wait_for_all},
    },
    ring::{
        create::{bootstrap_request, once_initialized},
        redis, warm_up,
    },
};
use crate::{
    exit::{Failure, Result},
    input::{
        Global,
        accept::{Accept, spend},
        balance::{Measure, Mode},
        values::trimmed,
    },
    output::{
        hints, progress,
        render::{self, Output, Wide},
    },
};

/// The end of `annulus apply --help`.
pub const AFTER_HELP: &str = "\
A ring file; `ring config` prints one with every key:
  ring = \"users\"
  rf = 3
  members = [
    { node = \"n1\", zone = \"z1\", weight = 100 },
    { node = \"n2\", zone = \"z2\", weight = 100 },
    { node = \"n3\", zone = \"z3\", weight = 100 },
  ]

Examples:
  annulus apply -f ring.toml --dry-run
  annulus apply -f ring.toml --allow-drain n7,n8,n9";

/// How often the initial members' registrations, or a running transition, are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The least time that the initial members get to connect. An agent that started before its ring existed
/// pauses for up to 10 s between attempts.
const CONNECT_TIME: Duration = Duration::from_secs(20);

/// `annulus apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// Ring file in TOML, or - for standard input
    #[arg(short, long)]
    pub file: PathBuf,
    /// Show the difference and change nothing
    #[arg(long, conflicts_with = "detach")]
    pub dry_run: bool,
    /// Allow these members to lose their slots, if the file omits them or gives them weight 0
    #[arg(long, value_name = "NODE,..", value_delimiter = ',', value_parser = trimmed::<NodeId>)]
    pub allow_drain: Vec<NodeId>,
    /// The accepted risks.
    #[command(flatten)]
    pub accept: Accept,
    /// Create a missing ring even if another ring has a similar name or a node of the same name
    #[arg(long)]
    pub create: bool,
    /// Return as soon as the changes are accepted
    #[arg(long)]
    pub detach: bool,
}

/// Runs `annulus apply`.
pub async fn run(global: &Global, args: &ApplyArgs) -> Result {
    if global.output == Output::Csv {
        return Err(render::no_csv());
    }
    let file = RingFile::load(&args.file)?;
    let admin = global.admin()?;
    let what = format!("any accepted change of ring {}", file.ring);
    let applying = reconcile(global, &admin, args, &file);
    match progress::until_ctrl_c(applying, &what, "run the command again to finish").await {
        Ok(report) => render::print(global.output, &report),
        Err(failure) => Err(failure.for_ring(file.ring.as_str())),
    }
}

async fn reconcile(
    global: &Global,
    admin: &AdminClient,
    args: &ApplyArgs,
    file: &RingFile,
) -> Result<Report> {
    let name = &file.ring;
    let cluster =
        once_initialized(|| admin.cluster_status_with(Read::Linearizable, v1::RingDetail::Omitted))
            .await?;
    check_cluster(file, &hex::encode(&cluster.cluster_id))?;
    let (mut lines, mut notes) = (Vec::new(), Vec::new());
    let consent = &mut args.accept.consent();
    let accept = consent.is_given();

    if let Some(rings) = rings_unless_found(admin, name).await? {
        check_not_lost(name, &cluster.unknown_rings)?;
        if let Some(doubt) = misspelling(file, &rings) {
            if !args.create {
                return Err(unknown_ring(name, &doubt));
            }
            notes.push(format!("ring {name} did not exist{doubt}"));
        }
        let (request, difference) = creation(file, accept)?;
        if args.dry_run {
            return Ok(preview(args, file, difference, None));
        }
        check_confirmed(args, consent, &difference)?;
        match admin.create_ring(request).await {
            // Another run was faster.
            Err(AdminError::Refused { name, .. }) if name == "RingExists" => {}
            created => notes.extend(hints::notes(&created?, name)),
        }
        eprintln!("ring {name} is created");
        lines.extend(
            difference
                .lines
                .into_iter()
                .filter(|line| line.action == Action::Create),
        );
    }

    let mut ring = Projection::read(admin, name).await?;
    if args.dry_run {
        let mut difference = compare(file, &ring, accept)?;
        add_memory_risk(admin, name, &mut difference).await;
        return Ok(preview(args, file, difference, Some(&ring)));
    }
    if !ring.view.founded {
        if file.redis == Some(true) && file.auto_remove.is_none() {
            redis::finish_creation(admin, name).await?;
        }
        if !ring.view.is_external() {
            // The initial members may need it to start.
            let early = compare::self_service(file, &ring);
            set_self_service(admin, name, early.self_service).await?;
            lines.extend(early.lines);
            ring = Projection::read(admin, name).await?;
            ring = wait_for_nodes(global, admin, file, ring).await?;
        }
        let mut difference = compare(file, &ring, accept)?;
        check_confirmed(args, consent, &difference)?;
        lines.extend(declare(admin, &difference).await?);
        if !difference.bootstrap.is_empty() {
            let request = bootstrap_request(name, &difference.bootstrap, consent);
            match admin.found_ring(request).await {
                Err(AdminError::Refused { name, .. }) if name == "AlreadyFounded" => {}
                founded => {
                    let founded = founded?;
                    spend(consent, &founded.accepted_risks);
                    notes.extend(hints::notes(&founded, name));
                }
            }
            difference
                .lines
                .retain(|line| line.action == Action::Bootstrap);
            lines.extend(difference.lines);
        }
    }

    while let Some(change) = revert::abortable_replacement(&ring, file, &args.allow_drain) {
        notes.push(revert::abort(global, admin, name, change, args).await?);
        ring = Projection::read(admin, name).await?;
    }
    while ring.view.founded {
        let mut difference = compare(file, &ring, accept)?;
        // Otherwise the first refusal is the servers' own.
        if !missing_flags(args, &Consent::Withheld, &difference).is_empty() {
            add_memory_risk(admin, name, &mut difference).await;
        }
        check_confirmed(args, consent, &difference)?;
        let Some(join) = revert::abortable_join(&ring, &difference)? else {
            lines.extend(declare(admin, &difference).await?);
            break;
        };
        notes.push(revert::abort(global, admin, name, join, args).await?);
        (difference.lines).retain(|line| line.action == Action::Drain && line.name == join.node);
        lines.extend(difference.lines);
        ring = Projection::read(admin, name).await?;
    }

    // The warm-up goes before the plan, so that the file's own moves use it.
    let mut early = compare(file, &ring, accept)?;
    if let Some(setting) = early.warm_up {
        set_warm_up(global, admin, name, setting, args.detach).await?;
        let keys = ["warm_up", "hit_ratio"];
        early
            .lines
            .retain(|line| line.action == Action::Set && keys.contains(&line.name.as_str()));
        lines.extend(early.lines);
    }

    // The plan goes before the times, because only a server can tell whether it is valid.
    let mut difference = Difference::default();
    let Submitted { ring, accepted } = submit(
        global,
        admin,
        name,
        args.detach,
        consent,
        |ring, consent| {
            difference = compare(file, ring, accept)?;
            check_confirmed(args, consent, &difference)?;
            Ok(difference.changes.clone())
        },
    )
    .await?;
    set_times(admin, name, &difference.times, accept).await?;
    set_self_service(admin, name, difference.self_service).await?;
    lines.extend(difference.lines);
    notes.extend(hints::notes(&accepted, name));

    let mut open = running(&ring);
    open.extend(&accepted.change_ids);
    // The open changes may be what lets the ring balance, such as by raising rf.
    let balances_later =
        match set_balance(admin, name, difference.balance, difference.balance_by).await {
            Err(AdminError::Refused { name, message, .. })
                if name == "CannotBalance" && !open.is_empty() =>
            {
                if args.detach {
                    let next = format!(
                        "run the command again after change {}",
                        render::commas(&open)
                    );
                    return Err(Failure::rejected(&name, &message, &next));
                }
                true
            }
            set => set.map(|()| false)?,
        };
    let mut state = State::Matches;
    if !open.is_empty() {
        if args.detach {
            state = State::Changing;
            eprintln!("{}", progress::follow_up_hint(global, name, &open));
        } else {
            let sentence = format!("waiting for change {}", render::commas(&open));
            progress::print_accepted(global, &sentence, &[]);
            wait_for_all(global, admin, name, &open).await?;
        }
    }
    if balances_later {
        set_balance(admin, name, difference.balance, difference.balance_by).await?;
    }
    let repartitioning = awaits_repartition(file, &ring);
    if repartitioning && args.detach {
        state = State::Changing;
    } else if repartitioning {
        progress::print_accepted(global, "waiting for the repartition", &[]);
        progress::wait_until_converted(admin, name, ring.view.converting_since_epoch.0).await?;
    }
    let is_drained = |node: &str| {
        let mut drains = lines.iter().filter(|line| line.action == Action::Drain);
        ring.member(node).is_none() || drains.any(|line| line.name == node)
    };
    let leaving: Vec<String> = (ring.view.nodes.iter())
        .filter(|node| node.member && !node.down && is_drained(&node.node))
        .map(|node| node.node.clone())
        .collect();
    if !leaving.is_empty() {
        let note = keep_running(&leaving, ring.view.is_external());
        notes.push(hints::fill(&note, name.as_str()));
    }
    Ok(Report {
        ring: name.clone(),
        state,
        differences: lines,
        needs: Vec::new(),
        change_ids: open.into_iter().map(Wide).collect(),
        repartitioning: repartitioning && args.detach,
        notes,
    })
}

/// Declares an external ring's new nodes, and returns the lines that say so.
async fn declare(admin: &AdminClient, difference: &Difference) -> Result<Vec<Line>> {
    for request in &difference.declarations {
        admin.declare_node(request.clone()).await?;
    }
    let lines = difference
        .lines
        .iter()
        .filter(|line| line.action == Action::Declare);
    Ok(lines.cloned().collect())
}

/// The IDs of the open changes. Joins that are recorded for the bootstrap do not end by themselves.
fn running(ring: &Projection) -> Vec<u64> {
    let open = ring.open_changes().filter(|_| ring.view.founded);
    open.map(|change| change.id.0).collect()
}

/// Whether the ring gets the file's hash or seed only when its repartition ends.
fn awaits_repartition(file: &RingFile, ring: &Projection) -> bool {
    let view = &ring.view;
    let hash_differs = file.hash.as_ref().is_some_and(|hash| *hash != view.hash);
    let seed_differs = file.seed.is_some_and(|seed| seed != view.seed);
    view.repartition.is_some() && (hash_differs || seed_differs)
}

/// The report of a dry run. `ring` is `None` if it does not exist.
fn preview(
    args: &ApplyArgs,
    file: &RingFile,
    difference: Difference,
    ring: Option<&Projection>,
) -> Report {
    let open = ring.map(running).unwrap_or_default();
    let repartitioning = ring.is_some_and(|ring| awaits_repartition(file, ring));
    let is_changing = repartitioning || !open.is_empty();
    Report {
        ring: file.ring.clone(),
        state: match (difference.lines.is_empty(), is_changing) {
            (false, _) => State::Differs,
            (true, true) => State::Changing,
            (true, false) => State::Matches,
        },
        needs: missing_flags(args, &args.accept.consent(), &difference),
        differences: difference.lines,
        change_ids: open.into_iter().map(Wide).collect(),
        repartitioning,
        notes: difference.risks.descriptions(),
    }
}

/// `None` if the ring exists. Otherwise returns all rings, one of which the file may mean.
async fn rings_unless_found(
    admin: &AdminClient,
    name: &RingName,
) -> Result<Option<Vec<v1::RingStatus>>> {
    match admin.ring(name, Read::Linearizable).await {
        Ok(_) => return Ok(None),
        Err(AdminError::Refused { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let cluster = admin.cluster_status_with(Read::Linearizable, v1::RingDetail::Summary);
    let rings = cluster.await?.rings;
    let is_missing = rings.iter().all(|ring| ring.ring != name.as_str());
    Ok(is_missing.then_some(rings))
}

fn check_cluster(file: &RingFile, found: &str) -> Result {
    match &file.cluster_id {
        Some(expected) if !expected.eq_ignore_ascii_case(found) => Err(Failure::rejected(
            "WrongCluster",
            &format!("the file is for cluster {expected}, but the servers belong to {found}"),
            "check --endpoints, or correct cluster_id in the file",
        )),
        _ => Ok(()),
    }
}

/// Rejects a missing ring whose nodes still hold its data, as after a restore from an old backup.
fn check_not_lost(name: &RingName, unknown_rings: &[String]) -> Result {
    if !unknown_rings.iter().any(|ring| ring == name.as_str()) {
        return Ok(());
    }
    Err(Failure::rejected(
        "UnknownRing",
        &format!("the servers do not know ring {name}, but nodes hold its data"),
        "run `annulus ring recover RING`",
    ))
}

/// Why a missing ring may be a misspelling of an existing one, as the end of a sentence. Its nodes cannot settle the
/// question, because they register only once the ring exists.
fn misspelling(file: &RingFile, rings: &[v1::RingStatus]) -> Option<String> {
    let names: Vec<&str> = rings.iter().map(|ring| ring.ring.as_str()).collect();
    let is_listed = |node: &v1::NodeStatus| {
        let mut listed = file.listed().iter();
        listed.any(|member| member.node.as_str() == node.node_id)
    };
    let shared = rings.iter().find_map(|ring| {
        let node = ring.nodes.iter().find(|node| is_listed(node))?;
        Some((&ring.ring, &node.node_id))
    });
    match (similar(file.ring.as_str(), &names), shared) {
        (Some(other), _) => Some(format!("; did you mean {other}?")),
        (None, Some((other, node))) => Some(format!(
            ", and ring {other} already has a node named {node}; did you mean {other}?"
        )),
        (None, None) => None,
    }
}

fn unknown_ring(name: &RingName, doubt: &str) -> Failure {
    Failure::rejected(
        "UnknownRing",
        &format!("ring {name} does not exist{doubt}"),
        &format!(
            "correct the file, or create a new ring with `{}`",
            command_with(&["--create".to_owned()])
        ),
    )
}

/// The members that would lose their slots although the command line does not name them.
fn unconfirmed<'a>(args: &ApplyArgs, difference: &'a Difference) -> Vec<&'a str> {
    let vacated = difference.vacated.iter().map(String::as_str);
    vacated
        .filter(|node| {
            args.allow_drain
                .iter()
                .all(|allowed| allowed.as_str() != *node)
        })
        .collect()
}

/// The confirmations that the command line lacks, as arguments.
fn missing_flags(args: &ApplyArgs, consent: &Consent, difference: &Difference) -> Vec<String> {
    let mut flags = Vec::new();
    let nodes = unconfirmed(args, difference);
    if !nodes.is_empty() {
        flags.extend(["--allow-drain".to_owned(), nodes.join(",")]);
    }
    flags.extend(difference.risks.missing_flag(consent));
    flags
}

async fn add_memory_risk(admin: &AdminClient, name: &RingName, difference: &mut Difference) {
    let warnings = memory_warnings(admin, name, &difference.changes).await;
    difference.risks.add(Risk::DroppedKeys, warnings);
}

/// Spends an unnamed `consent` on the difference's risk.
fn check_confirmed(args: &ApplyArgs, consent: &mut Consent, difference: &Difference) -> Result {
    let flags = missing_flags(args, consent, difference);
    if flags.is_empty() {
        consent.narrow(&difference.risks.risks());
        return Ok(());
    }
    let mut reasons = Vec::new();
    let nodes = unconfirmed(args, difference);
    if !nodes.is_empty() {
        let nodes = nodes.join(", ");
        reasons.push(format!("the file would move all slots off {nodes}"));
    }
    if difference.risks.missing_flag(consent).is_some() {
        reasons.extend(difference.risks.descriptions());
    }
    Err(Failure::refused(
        reasons.join("; "),
        format!("correct the file, or run `{}`", command_with(&flags)),
    ))
}

/// This process's command line with more arguments, quoted for a shell. An `--accept` in `more` replaces the given one.
fn command_with(more: &[String]) -> String {
    let is_accept = |word: &String| word == "--accept" || word.starts_with("--accept=");
    let replaces_accept = more.iter().any(is_accept);
    let given = std::env::args_os()
        .skip(1)
        .map(|word| word.to_string_lossy().into_owned())
        .filter(|word| !(replaces_accept && is_accept(word)));
    let quote = |word: String| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.,:/=".contains(c);
        if !word.is_empty() && word.chars().all(is_plain) {
            word
        } else {
            format!("'{}'", word.replace('\'', r"'\''"))
        }
    };
    let words: Vec<String> = given.chain(more.iter().cloned()).map(quote).collect();
    format!("annulus {}", words.join(" "))
}

/// Gives the initial members time to connect. The comparison and the bootstrap name those that do not.
async fn wait_for_nodes(
    global: &Global,
    admin: &AdminClient,
    file: &RingFile,
    mut ring: Projection,
) -> Result<Projection> {
    let all_connected = |ring: &Projection| {
        file.listed().iter().all(|member| {
            let node = ring.node(member.node.as_str());
            node.is_some_and(|node| node.linked == Some(true))
        })
    };
    if !all_connected(&ring) {
        progress::print_accepted(global, "waiting for the initial members to connect", &[]);
    }
    let start = Instant::now();
    while !all_connected(&ring) && start.elapsed() < global.timeout.max(CONNECT_TIME) {
        tokio::time::sleep(POLL_INTERVAL).await;
        ring = Projection::read(admin, &file.ring).await?;
    }
    Ok(ring)
}

/// Adding or removing a warm-up waits for the running transition, unless the command is to `detach`.
async fn set_warm_up(
    global: &Global,
    admin: &AdminClient,
    name: &RingName,
    (limit, hit_ratio): (Limit, u32),
    detach: bool,
) -> Result {
    loop {
        match warm_up::set(admin, name, limit.0, hit_ratio).await {
            Err(failure) if !detach && failure.reason.as_deref() == Some("TransitionRuns") => {}
            outcome => return outcome.map(drop),
        }
        let sentence = "waiting for the running transition before changing the warm-up";
        progress::print_accepted(global, sentence, &[]);
        while Projection::read(admin, name)
            .await?
            .view
            .transition
            .is_some()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn set_balance(
    admin: &AdminClient,
    name: &RingName,
    setting: Option<(Mode, Time)>,
    by: Option<Measure>,
) -> Result<(), AdminError> {
    if let Some((mode, Time(every_ms))) = setting {
        let every = Some(Duration::from_millis(every_ms));
        admin
            .set_balance_by(name, mode.wire(), every, Measure::wire(by))
            .await?;
    }
    Ok(())
}

async fn set_self_service(admin: &AdminClient, name: &RingName, allowed: Option<bool>) -> Result {
    if let Some(allowed) = allowed {
        let request = v1::SetSelfServiceRequest {
            request_id: admin.request_id(),
            ring: name.to_string(),
            allowed: Some(allowed),
        };
        admin.set_self_service(request).await?;
    }
    Ok(())
}

async fn set_times(admin: &AdminClient, name: &RingName, times: &Times, accept: bool) -> Result {
    if times.soak.or(times.grace).is_some() {
        let request = v1::SetRetentionRequest {
            request_id: admin.request_id(),
            ring: name.to_string(),
            soak_ms: times.soak.map(|time| time.0),
            grace_ms: times.grace.map(|time| time.0),
        };
        admin.set_retention(request).await?;
    }
    if times.suspect_after.or(times.down_after).is_some() {
        let request = v1::SetLivenessRequest {
            request_id: admin.request_id(),
            ring: name.to_string(),
            suspect_ms: times.suspect_after.map(|time| time.0),
            down_ms: times.down_after.map(|time| time.0),
        };
        admin.set_liveness(request).await?;
    }
    if let Some(limit) = times.auto_remove {
        let request = v1::AutoRemoveRequest {
            request_id: admin.request_id(),
            ring: name.to_string(),
            after_ms: limit.0,
            accept,
            ..Default::default()
        };
        admin.set_auto_remove(request).await?;
    }
    Ok(())
}
