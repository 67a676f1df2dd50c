//! `annulus ring recover` on an external ring.

use crate::output::views::MoveOrigin;
use std::{
    collections::BTreeSet,
    io::{self, Write},
    path::{Path, PathBuf},
};

use annulus_client::{AdminClient, AdminError};
use annulus_membership::recovery::external::LOST_SLOTS_LABEL;
use annulus_mover::{
    Task,
    survey::{Store, Surveys},
};
use annulus_proto::v1;
use annulus_ring::RingName;
use clap::Args;
use serde::Serialize;

use super::RecoverArgs;
use crate::{
    admin::ring_view,
    commands::ring::print_done,
    exit::{Failure, Result},
    input::{Global, slots, table},
    output::render::{self, Render},
};

/// The flags that only an external ring takes.
#[derive(Clone, Debug, Args)]
pub struct ExternalArgs {
    /// External rings: freeze the ring and begin a recovery, as after the loss of a store
    #[arg(long, conflicts_with = "ending")]
    pub begin: bool,
    /// With --begin: raise the survey's token to at least this generation, if a store has refused it
    #[arg(long, value_name = "N", requires = "begin", conflicts_with = "ending")]
    pub generation: Option<u64>,
    /// External rings: the output of `annulus mover --survey`; without --adopt, preview the result
    #[arg(long, value_name = "FILE", groups = ["ending", "records"])]
    pub surveys: Option<PathBuf>,
    /// External rings: confirm that no task has ever run on the stores, and keep the servers' map
    #[arg(long, groups = ["ending", "records"])]
    pub no_mover: bool,
    /// External rings: how you know that the absent stores will never serve again
    #[arg(long, value_name = "TEXT", requires_all = ["absent", "records"])]
    pub stopped: Option<String>,
    /// External rings: accept that the newest data of these slots is lost
    #[arg(long, value_name = "SLOTS", requires = "records", value_parser = slots::parse)]
    pub lost: Option<slots::Spans>,
}

/// The survey task of a ring's recovery, and the members that the servers know.
///
/// # Errors
/// Fails unless the ring is external and in recovery.
pub async fn survey_task(admin: &AdminClient, ring: &RingName) -> Result<(Task, Vec<String>)> {
    let status = admin.recovery(ring).await?;
    match (status.survey, status.reason) {
        (Some(task), _) => Ok((decode(task)?, status.absent)),
        (None, Some(_)) => Err(Failure::rejected(
            "NotExternal",
            &format!("ring {ring} is not external, and its nodes report by themselves"),
            &format!("run `annulus ring recover {ring}`"),
        )),
        (None, None) => Err(Failure::rejected(
            "NotRecovering",
            &format!("ring {ring} is not in recovery"),
            &format!("`annulus ring recover {ring} --begin` freezes an external ring for a survey"),
        )),
    }
}

pub(super) fn decode(task: v1::MoveTask) -> Result<Task> {
    Task::try_from(task)
        .map_err(|error| Failure::failed(error, "use the servers' version of annulus"))
}

/// Previews or ends the recovery.
pub(super) async fn end(global: &Global, admin: &AdminClient, args: &RecoverArgs) -> Result {
    let (ring, flags) = (&args.ring, &args.external);
    let file = flags
        .surveys
        .as_deref()
        .map(|path| read(path, ring))
        .transpose()?;
    let (task, _) = survey_task(admin, ring).await?;
    if flags.no_mover {
        check_no_task_ran(admin, ring).await?;
    }
    let mut request = args.request(admin);
    let surveys = file.unwrap_or_else(|| without_records(task, &request.absent));
    request.surveys = surveys.into_messages();
    request.stopped.clone_from(&flags.stopped);
    request.lost = flags.lost.clone().unwrap_or_default().0;
    request.dry_run = !args.adopt;
    let mut response = admin.adopt_ring(request).await.map_err(|error| match error {
        AdminError::Refused { name, message, .. } if name == "CannotAdopt" || name == "StopUnconfirmed" => {
            let next = "survey every store, as `annulus ring recover RING` describes; for one that is gone, pass --absent NODE \
                        and --stopped TEXT, and --lost with the slots that the preview lists";
            Failure::rejected(&name, &message, next)
        }
        other => other.into(),
    })?;
    if flags.no_mover {
        let caveat = "no store was surveyed; this map is wrong if slots have moved since the servers recorded it";
        response.notes.push(caveat.to_owned());
    }
    if args.adopt {
        return print_done(global, ring, "recovered", &response);
    }
    render::print(
        global.output,
        &Preview {
            ring: ring.to_string(),
            flags: adoption_flags(args, &response.notes),
            differences: response.notes,
        },
    )
}

/// Every other task waits for the bootstrap's activations, so it is enough that those are untouched.
async fn check_no_task_ran(admin: &AdminClient, ring: &RingName) -> Result {
    let view = ring_view(admin, ring).await?;
    let external = view.external.unwrap_or_default();
    let untouched: BTreeSet<&String> = external
        .moves
        .iter()
        .filter(|slot_move| {
            slot_move.origin == MoveOrigin::Bootstrap
                && slot_move.token.is_none()
                && slot_move.failures == 0
        })
        .flat_map(|slot_move| &slot_move.target)
        .collect();
    // The status of a large ring lists only some of its activations.
    let unlisted = if untouched.len() == external.moves.len() {
        (external.move_count as usize).saturating_sub(untouched.len())
    } else {
        0
    };
    let holders = view.nodes.iter().filter(|holder| holder.replica_ranges > 0);
    if holders
        .filter(|holder| !untouched.contains(&holder.node))
        .count()
        <= unlisted
    {
        return Ok(());
    }
    Err(Failure::rejected(
        "CannotAdopt",
        &format!("--no-mover does not apply to ring {ring}: tasks have run, so survey its stores"),
        "`annulus ring recover RING` shows the steps",
    ))
}

/// The flags that turn a preview with these notes into the adoption.
fn adoption_flags(args: &RecoverArgs, notes: &[String]) -> String {
    let mut flags = "--adopt".to_owned();
    if let Some(lost) = notes
        .iter()
        .find_map(|note| note.strip_prefix(LOST_SLOTS_LABEL))
    {
        flags += &format!(" --lost {lost}");
    }
    if !args.absent.is_empty() && args.external.stopped.is_none() {
        flags += " --stopped REASON";
    }
    flags
}

fn read(path: &Path, ring: &RingName) -> Result<Surveys> {
    table::read(
        path,
        "pass the output of `annulus mover` or `annulus postgres mover` with --survey MEMBERS",
        |text| {
            let surveys: Surveys = serde_json::from_str(text).map_err(|error| {
                format!("not a file of surveys: {error}").replace(char::is_control, " ")
            })?;
            if surveys.ring != ring.as_str() {
                return Err(format!("the surveys are of ring {:?}", surveys.ring));
            }
            Ok(surveys)
        },
    )
}

/// The surveys of stores on which no task has run.
fn without_records(task: Task, absent: &[String]) -> Surveys {
    let present = task
        .members
        .into_iter()
        .filter(|member| !absent.contains(&member.node));
    let members = present.map(|member| Store {
        node: member.node,
        address: member.address,
        ..Store::default()
    });
    Surveys {
        ring: task.ring,
        token: task.token,
        members: members.collect(),
    }
}

#[derive(Serialize)]
struct Preview {
    ring: String,
    differences: Vec<String>,
    #[serde(skip)]
    flags: String,
}

impl Render for Preview {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(out, "if the recovery of ring {} ends now:", self.ring)?;
        for difference in &self.differences {
            writeln!(out, "  {difference}")?;
        }
        writeln!(out, "\nnext: repeat the command with {}", self.flags)
    }
}

/// Writes the stores that the servers know, in a form that `annulus mover --survey` reads, and the next steps.
pub(super) fn write_steps(out: &mut dyn Write, task: &Task) -> io::Result<()> {
    let ring = &task.ring;
    writeln!(out, "  token       {}\n", task.token)?;
    let mut table = render::columns(&["NODE", "ADDRESS", "ZONE"]);
    for member in &task.members {
        table.add_row([&member.node, &member.address, &member.zone]);
    }
    render::write_table(out, &table)?;
    writeln!(
        out,
        "\nnext: save this table as members.txt, add the stores that it lacks, and run\n  \
         annulus mover --ring {ring} --exec PROGRAM --survey members.txt > surveys.json\n  \
         annulus ring recover {ring} --surveys surveys.json\n\
         for nodes of annulus-shard, leave out --exec\n\
         for PostgreSQL, survey with `annulus postgres mover`, and --tables FILE in place of --exec"
    )?;
    if task.members.is_empty() {
        return writeln!(
            out,
            "if the ring never had a store, delete it and create it again"
        );
    }
    writeln!(
        out,
        "if no task has ever run on the stores, run `annulus ring recover {ring} --no-mover` instead"
    )
}
