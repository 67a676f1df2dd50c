//! `annulus mover --survey`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    time::Duration,
};

use annulus_cli_admin::{
    commands::ring::survey_task,
    exit::{Failure, Result},
    input::{Global, stores, table, values::parse_timeout},
    output::render,
};
use annulus_mover::{
    Perform, Task, TaskError,
    survey::{Store, Surveys},
};
use annulus_ring::RingName;
use clap::Args;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// The flags of `annulus mover` for a recovery.
#[derive(Clone, Debug, Default, Args)]
pub struct SurveyArgs {
    /// Survey the stores in this file, print the result for `ring recover --surveys`, and exit
    ///
    /// Each line is NODE,ADDRESS,ZONE,WEIGHT. The weight is optional, and so is the zone of a node that the
    /// servers know.
    #[arg(long, value_name = "MEMBERS")]
    survey: Option<PathBuf>,
    /// How long the survey of one store may take [default: 1m]
    #[arg(long, value_name = "TIME", requires = "survey", value_parser = parse_timeout)]
    survey_timeout: Option<Duration>,
}

impl SurveyArgs {
    pub fn is_requested(&self) -> bool {
        self.survey.is_some()
    }
}

pub async fn run(
    global: &Global,
    ring: &RingName,
    args: &SurveyArgs,
    performer: &impl Perform,
) -> Result {
    let path = args.survey.as_deref().expect("a survey was requested");
    let hint = "write one line per store, such as db1,10.0.0.1:5432,z1";
    let stores = table::read(path, hint, stores::parse)?;
    let (task, members) = survey_task(&global.admin()?, ring).await?;
    let is_known = |store: &Store| task.members.iter().any(|member| member.node == store.node);
    if let Some(store) = stores
        .iter()
        .find(|store| store.zone.is_none() && !is_known(store))
    {
        let message = format!(
            "the servers do not know {}, so its line needs a zone",
            store.node
        );
        return Err(Failure::usage(message, hint));
    }
    let timeout = args.survey_timeout.unwrap_or(DEFAULT_TIMEOUT);
    let surveys = Surveys::collect(performer, &task, stores, timeout).await;
    let surveys = surveys.map_err(|failures| failure(&task, &failures))?;
    let json = serde_json::to_string(&surveys).map_err(io::Error::from)? + "\n";
    render::write_all(json.as_bytes())?;
    render::print_notes(&unlisted(&task, &members, &surveys));
    render::print_notes(&[format!(
        "surveyed {} store(s); pass this output to `annulus ring recover {ring} --surveys FILE`",
        surveys.members.len()
    )]);
    Ok(())
}

fn failure(task: &Task, failures: &[(Store, TaskError)]) -> Failure {
    let lines = failures.iter().map(|(store, error)| {
        let reason = error.message.replace(char::is_control, " ");
        format!("{} at {} ({reason})", store.node, store.address)
    });
    let stored = failures
        .iter()
        .filter_map(|(_, error)| error.stored_token)
        .max();
    let next = match stored.filter(|stored| *stored > task.token) {
        Some(stored) => format!(
            "a store has the newer token {stored}; run `annulus ring recover {} --begin --generation {}`, \
             and survey again",
            task.ring,
            stored.generation.saturating_add(1)
        ),
        None => {
            "repeat the survey; omit a store from the file only if it is gone for good".to_owned()
        }
    };
    Failure::failed(format!("cannot survey {}", render::commas(lines)), next)
}

/// Names the nodes that the file may have missed. Their addresses may have been reused, so none is contacted.
fn unlisted(task: &Task, members: &[String], surveys: &Surveys) -> Vec<String> {
    let mut named = BTreeMap::new();
    for member in task
        .members
        .iter()
        .filter(|member| members.contains(&member.node))
    {
        named.insert(
            &member.node,
            (&member.address, "the servers list it as a member"),
        );
    }
    let entries = || surveys.members.iter().flat_map(|store| &store.entries);
    let serving = entries().filter(|entry| entry.state == "serving");
    let served: BTreeSet<&u32> = serving.flat_map(|entry| &entry.slots).collect();
    // Only the last store that served a slot knows where it went.
    let mut newest = BTreeMap::new();
    for entry in entries() {
        for slot in &entry.slots {
            let token = newest.entry(slot).or_insert(entry.activation);
            *token = entry.activation.max(*token);
        }
    }
    for entry in entries().filter(|entry| !entry.to_node.is_empty()) {
        if entry
            .slots
            .iter()
            .any(|slot| !served.contains(slot) && newest[slot] == entry.activation)
        {
            named.insert(
                &entry.to_node,
                (&entry.to_address, "a store has given it slots"),
            );
        }
    }
    named.retain(|node, _| surveys.members.iter().all(|store| store.node != **node));
    let lines = named.into_iter().map(|(node, (address, evidence))| {
        format!(
            "{} at {} is not in the file, but {evidence}",
            node.escape_debug(),
            address.escape_debug()
        )
    });
    lines.collect()
}
