//! `annulus kv export|import|verify`.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    io::{self, IsTerminal, Write},
    num::NonZeroUsize,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use annulus_kv::{
    KvClient, TxnRequest,
    backup::{self, BackupError, EmptyRing, Item, Options, Summary, Totals},
    limits,
};
use annulus_ring::{Lookup, RingName};
use clap::Args;
use serde::Serialize;
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncSeekExt},
    signal::unix::{SignalKind, signal},
};

use super::{PROGRESS_INTERVAL, client_for};
use crate::{
    exit::{Failure, Result},
    input::{
        Global, key,
        slots::{self, Spans},
        values::parse_timeout,
    },
    output::render::{self, Output, Render, Wide, grouped},
};

/// Each request holds a few MiB.
const MAX_CONCURRENCY: usize = 256;

/// `annulus kv export`.
#[derive(Clone, Debug, Args)]
pub struct ExportArgs {
    /// Ring name
    ring: RingName,
    /// File to create, or - for standard output
    file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    transfer: TransferArgs,
}

/// `annulus kv import`.
#[derive(Clone, Debug, Args)]
pub struct ImportArgs {
    /// Ring name
    ring: RingName,
    /// File written by `annulus kv export`, or - for standard input
    file: PathBuf,
    /// Import even if the ring has keys: the file's values and whole tags replace the ring's, and others stay
    #[arg(long)]
    overwrite: bool,
    /// Import only the keys and tags that belong to these slots of the ring, such as 3,5-7
    #[arg(long, value_name = "SLOTS", value_parser = slots::parse, requires = "overwrite", conflicts_with = "tag")]
    slots: Option<Spans>,
    /// Import only this tag; can be repeated
    #[arg(long, value_name = "TAG", requires = "overwrite")]
    tag: Vec<OsString>,
    /// Delete the keys of each --tag that the file lacks
    #[arg(long, requires = "tag")]
    delete_missing: bool,
    #[command(flatten)]
    transfer: TransferArgs,
}

#[derive(Clone, Debug, Args)]
struct TransferArgs {
    /// Pages or blocks of keys in flight, 1 to 256
    #[arg(long, value_name = "N", default_value = "8", value_parser = parse_concurrency)]
    concurrency: NonZeroUsize,
    /// Give up when a slot or a block of keys makes no progress for this long
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_timeout)]
    stall_timeout: Duration,
}

fn parse_concurrency(text: &str) -> Result<NonZeroUsize, String> {
    let count = text.parse::<NonZeroUsize>().ok();
    count
        .filter(|count| count.get() <= MAX_CONCURRENCY)
        .ok_or_else(|| format!("expected a number from 1 to {MAX_CONCURRENCY}"))
}

impl TransferArgs {
    fn options(&self) -> Options {
        let mut options = Options::default();
        options.concurrency = self.concurrency;
        options.stall_timeout = self.stall_timeout;
        options
    }
}

pub async fn export(global: &Global, args: &ExportArgs) -> Result {
    reject_csv(global)?;
    if is_stream(&args.file) {
        return export_to_stdout(global, args).await;
    }
    let shown = args.file.display();
    if args.file.exists() && !args.file.is_file() {
        let next = "name the file to create, or pass - and redirect standard output";
        return Err(Failure::usage(
            format!("{shown} is not a regular file"),
            next,
        ));
    }
    if args.file.exists() && !args.force {
        let next = "choose another name, or add --force to replace it";
        return Err(Failure::refused(format!("{shown} already exists"), next));
    }
    // A signal drops the export, which removes its temporary file.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stopped = || Failure::failed(format!("interrupted; {shown} was not written"), "");
    let summary = tokio::select! {
        exported = export_to_file(global, args) => exported?,
        _ = interrupt.recv() => return Err(stopped()),
        _ = terminate.recv() => return Err(stopped()),
    };
    render::print(global.output, &Report::of(&summary))?;
    eprintln!("exported to {shown}");
    Ok(())
}

/// Writes the file atomically and durably, readable only by its owner.
async fn export_to_file(global: &Global, args: &ExportArgs) -> Result<Summary> {
    let unwritable = |error: io::Error| {
        // The full error would name the temporary file.
        let cause = match error.kind() {
            io::ErrorKind::NotFound => "no such directory".to_owned(),
            kind => kind.to_string(),
        };
        Failure::failed(
            format!("cannot write {}: {cause}", args.file.display()),
            "check that its directory exists, is writable and has free space",
        )
    };
    let dir = args.file.parent().unwrap_or(Path::new("."));
    let (file, temporary) = tempfile::Builder::new()
        .prefix(".annulus-partial-")
        .tempfile_in(dir)
        .map_err(unwritable)?
        .into_parts();
    let mut file = File::from_std(file);
    let kv = client_for(global, &args.ring).await?;
    let exported = backup::export(
        &kv,
        &mut file,
        args.transfer.options(),
        progress("exported"),
    );
    let summary = exported.await.map_err(|error| match error {
        BackupError::Io(error) => unwritable(error),
        error => ring_failure(error),
    })?;
    file.sync_all().await.map_err(unwritable)?;
    let renamed = if args.force {
        temporary.persist(&args.file)
    } else {
        temporary.persist_noclobber(&args.file)
    };
    renamed.map_err(|failed| unwritable(failed.error))?;
    annulus_util::sync_directory(dir).map_err(unwritable)?;
    Ok(summary)
}

async fn export_to_stdout(global: &Global, args: &ExportArgs) -> Result {
    if io::stdout().is_terminal() {
        let message = "standard output is a terminal, and an export is binary";
        return Err(Failure::usage(
            message,
            "name a file, or redirect the output",
        ));
    }
    let (kv, options) = (
        client_for(global, &args.ring).await?,
        args.transfer.options(),
    );
    let exported = backup::export(&kv, tokio::io::stdout(), options, progress("exported"));
    let summary = exported.await.map_err(ring_failure)?;
    eprintln!("exported {}", amount(summary.totals));
    Ok(())
}

pub async fn verify(global: &Global, file: &Path) -> Result {
    reject_csv(global)?;
    let summary = if is_stream(file) {
        check(file, stdin()?).await?
    } else {
        check(file, open(file).await?).await?
    };
    render::print(global.output, &Report::of(&summary))?;
    eprintln!("{} is intact", input_name(file));
    Ok(())
}

async fn check(file: &Path, input: impl AsyncRead + Unpin) -> Result<Summary> {
    let verified = backup::verify(input, progress("verified")).await;
    verified.map_err(|error| file_failure(file, &error))
}

pub async fn import(global: &Global, args: &ImportArgs) -> Result {
    reject_csv(global)?;
    let tags = named_tags(args)?;
    let mut verified = None;
    let mut input: Box<dyn AsyncRead + Unpin + Send> = if is_stream(&args.file) {
        Box::new(stdin()?)
    } else {
        let mut file = open(&args.file).await?;
        // A named pipe can be read only once.
        let kind = file.metadata().await?;
        if kind.is_file() || kind.is_dir() {
            verified = Some(check(&args.file, &mut file).await?);
            file.rewind().await?;
        }
        Box::new(file)
    };
    let kv = client_for(global, &args.ring).await?;
    let mut selection = Selection::new(&kv, args, tags)?;
    if verified.is_some() && !args.tag.is_empty() && !args.delete_missing {
        require_tags(&kv, args, selection.tags.clone()).await?;
    }
    if verified.is_some_and(|summary| summary.totals.tags > 0) && args.tag.is_empty() {
        require_transactions(&kv).await?;
    }
    let empty = match args.overwrite {
        true => None,
        false => Some(require_empty(&kv, args).await?),
    };
    let (mut written, mut report) = (Totals::default(), progress("imported"));
    let options = args.transfer.options();
    let progress = |totals| {
        written = totals;
        report(totals);
    };
    let imported = match &empty {
        Some(empty) => {
            backup::import_into_empty(&kv, &mut input, options, empty, print_skipped, progress)
                .await
        }
        None => {
            let wanted = |item: Item<'_>| selection.wants(item);
            backup::import_selected(&kv, &mut input, options, wanted, progress).await
        }
    };
    let mut summary = imported.map_err(|error| import_failure(&args.file, error, written))?;
    for tag in selection.missing {
        if !args.delete_missing {
            return Err(missing_tag(&tag, written.tags));
        }
        // A partly imported tag refuses this.
        let first = kv.txn(TxnRequest::new(&tag).list("", "", 1)).await;
        if first.is_ok_and(|first| first.lists.iter().all(Vec::is_empty)) {
            eprintln!(
                "warning: neither the file nor the ring has tag {}",
                key::show(&tag)
            );
            continue;
        }
        let cleared = backup::clear_tag(&kv, &tag, options).await;
        cleared.map_err(|error| import_failure(&args.file, error, written))?;
        eprintln!(
            "deleted the keys of tag {}, which the file lacks",
            key::show(&tag)
        );
    }
    if args.slots.is_some() || !args.tag.is_empty() {
        summary.totals = written;
    }
    render::print(global.output, &Report::of(&summary))?;
    eprintln!("imported into ring {}", args.ring);
    Ok(())
}

fn print_skipped(item: Item<'_>) {
    match item {
        Item::Key(name) => eprintln!("skipped key {}", key::show(name)),
        Item::Tag(name) => eprintln!("skipped tag {}", key::show(name)),
    }
}

fn named_tags(args: &ImportArgs) -> Result<BTreeSet<Vec<u8>>> {
    let tags = args.tag.iter().map(|tag| {
        let tag = key::from_argument(tag, false)?;
        limits::check_tag(&tag).map_err(|error| Failure::usage(error, "correct --tag"))?;
        Ok(tag)
    });
    tags.collect()
}

/// Fails before the first write if the file lacks one of `tags`.
async fn require_tags(kv: &KvClient, args: &ImportArgs, mut tags: BTreeSet<Vec<u8>>) -> Result {
    let select_nothing = |item: Item<'_>| {
        if let Item::Tag(tag) = item {
            tags.remove(tag);
        }
        false
    };
    let (file, options) = (open(&args.file).await?, args.transfer.options());
    let read = backup::import_selected(kv, file, options, select_nothing, |_| {}).await;
    read.map_err(|error| file_failure(&args.file, &error))?;
    tags.first().map_or(Ok(()), |tag| Err(missing_tag(tag, 0)))
}

fn missing_tag(tag: &[u8], imported: u64) -> Failure {
    Failure::failed(
        format!(
            "the file has no tag {}; {imported} other tag(s) were imported",
            key::show(tag)
        ),
        "correct the tag; to delete its keys, add --delete-missing",
    )
}

/// What `--slots` and `--tag` choose.
struct Selection {
    /// The ring when the import began, and whether each of its slots is chosen.
    slots: Option<(Arc<Lookup>, Vec<bool>)>,
    tags: BTreeSet<Vec<u8>>,
    /// The `tags` that the file has not shown yet.
    missing: BTreeSet<Vec<u8>>,
}

impl Selection {
    fn new(kv: &KvClient, args: &ImportArgs, tags: BTreeSet<Vec<u8>>) -> Result<Self> {
        let mut slots = None;
        if let Some(spans) = &args.slots {
            let ring = kv
                .ring()
                .current()
                .expect("the client has waited for its ring");
            let mut chosen = vec![false; ring.snapshot().layout.slots.slot_count()];
            let count = chosen.len();
            for span in &spans.0 {
                let span = chosen
                    .get_mut(span.first as usize..=span.last as usize)
                    .ok_or_else(|| {
                        Failure::usage(
                            format!(
                                "slot {} does not exist; the ring has {count} slots",
                                span.last
                            ),
                            "correct --slots",
                        )
                    })?;
                span.fill(true);
            }
            slots = Some((ring, chosen));
        }
        Ok(Self {
            slots,
            missing: tags.clone(),
            tags,
        })
    }

    fn wants(&mut self, item: Item<'_>) -> bool {
        match (&self.slots, item) {
            (Some((ring, chosen)), Item::Key(key) | Item::Tag(key)) => {
                chosen[ring.slot(key).index()]
            }
            (None, Item::Tag(tag)) => {
                self.missing.remove(tag);
                self.tags.is_empty() || self.tags.contains(tag)
            }
            (None, Item::Key(_)) => self.tags.is_empty(),
        }
    }
}

/// Fails before the first write if the ring takes no tags.
async fn require_transactions(kv: &KvClient) -> Result {
    match backup::check_takes_tags(kv).await {
        Ok(()) => Ok(()),
        Err(error) => Err({
            eprintln!(
                "the file has tags, so it needs a ring with transactions; nothing was imported"
            );
            super::failure(error)
        }),
    }
}

async fn require_empty(kv: &KvClient, args: &ImportArgs) -> Result<EmptyRing> {
    let (ring, overwrite) = (
        &args.ring,
        "add --overwrite to replace the keys that are in the file",
    );
    match EmptyRing::find(kv, args.transfer.options()).await {
        Ok(Some(empty)) => Ok(empty),
        Ok(None) => Err(Failure::refused(
            format!("ring {ring} already has keys"),
            format!("import into an empty ring, or {overwrite}"),
        )),
        Err(error @ BackupError::Unsupported { .. }) => Err(Failure::refused(
            format!("cannot check that ring {ring} is empty: {error}"),
            format!("upgrade the node, or {overwrite}"),
        )),
        Err(error) => Err(ring_failure(error)),
    }
}

/// Fails before the work, instead of when its result is printed.
fn reject_csv(global: &Global) -> Result {
    if global.output == Output::Csv {
        return Err(render::no_csv());
    }
    Ok(())
}

fn is_stream(file: &Path) -> bool {
    file == Path::new("-")
}

fn input_name(file: &Path) -> String {
    if is_stream(file) {
        return "standard input".to_owned();
    }
    file.display().to_string()
}

fn stdin() -> Result<tokio::io::Stdin> {
    if io::stdin().is_terminal() {
        let next = "name a file, or pipe an export into the command";
        return Err(Failure::usage("standard input is a terminal", next));
    }
    Ok(tokio::io::stdin())
}

async fn open(file: &Path) -> Result<File> {
    let opened = File::open(file).await;
    opened.map_err(|error| file_failure(file, &error.into()))
}

fn file_failure(file: &Path, error: &BackupError) -> Failure {
    let next = match error {
        BackupError::Io(_) => "check the path and its permissions",
        BackupError::NotAnExport => {
            "pass an uncompressed file that `annulus kv export RING FILE` wrote"
        }
        BackupError::UnknownFormat { .. } => "use the version that wrote the file, or a later one",
        _ => "use another copy of the file, or export again",
    };
    Failure::failed(format!("{}: {error}", input_name(file)), next)
}

/// Converts an error from reading the ring.
fn ring_failure(error: BackupError) -> Failure {
    let status = "`annulus status` shows node health and running changes";
    match error {
        BackupError::Io(error) => error.into(),
        BackupError::Client(error) => super::failure(*error),
        BackupError::Rejected { .. } => Failure::refused(error, ""),
        BackupError::NoOwner { .. } => Failure::refused(
            error,
            "if the ring is new, run `annulus ring bootstrap RING NODE` first",
        ),
        BackupError::Unsupported { .. } => Failure::refused(error, "upgrade the node"),
        BackupError::Renumbered => Failure::unavailable(error, "run the command again"),
        _ => Failure::unavailable(error, status),
    }
}

/// Converts an error of a running import. Blocks that were in flight may have been written in part, so
/// the failure never claims that a retry starts from the same state.
fn import_failure(file: &Path, error: BackupError, written: Totals) -> Failure {
    let cause = match error {
        BackupError::NotAnExport | BackupError::UnknownFormat { .. } => {
            return file_failure(file, &error);
        }
        BackupError::Skipped(_) => {
            let next = "everything else is imported; to replace those too, repeat the import with --overwrite";
            return Failure::failed(error, next);
        }
        BackupError::Unsupported { .. } => return ring_failure(error),
        BackupError::Client(error) => error.to_string(),
        error => format!("{}: {error}", input_name(file)),
    };
    Failure::failed(
        format!(
            "{cause}; at least {} keys were imported",
            grouped(written.keys)
        ),
        "imported keys remain, and a partly imported tag refuses transactions; to finish, repeat the import with --overwrite, which also undoes what applications have written or deleted of the file's keys",
    )
}

fn amount(totals: Totals) -> String {
    let tags = (totals.tags > 0).then(|| format!("{} tag(s), ", grouped(totals.tags)));
    format!(
        "{}{} keys, {}",
        tags.unwrap_or_default(),
        grouped(totals.keys),
        render::size(totals.bytes)
    )
}

/// Returns a callback that periodically prints its argument to standard error.
fn progress(verb: &'static str) -> impl FnMut(Totals) {
    let mut printed = Instant::now();
    move |totals| {
        if printed.elapsed() >= PROGRESS_INTERVAL {
            printed = Instant::now();
            eprintln!("{verb} {} so far", amount(totals));
        }
    }
}

/// What an export file holds.
#[derive(Serialize)]
struct Report {
    cluster_id: String,
    ring: String,
    epoch: Wide,
    started_at_ms: u64,
    finished_at_ms: u64,
    keys: Wide,
    tags: Wide,
    /// The size of the keys and values.
    bytes: Wide,
}

impl Report {
    fn of(summary: &Summary) -> Self {
        Self {
            cluster_id: summary.cluster_id.to_string(),
            ring: summary.ring.to_string(),
            epoch: Wide(summary.epoch.0),
            started_at_ms: summary.started_at_ms,
            finished_at_ms: summary.finished_at_ms,
            keys: Wide(summary.totals.keys),
            tags: Wide(summary.totals.tags),
            bytes: Wide(summary.totals.bytes),
        }
    }
}

impl Render for Report {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let took = render::span(self.finished_at_ms.saturating_sub(self.started_at_ms));
        writeln!(out, "cluster   {}", self.cluster_id)?;
        writeln!(out, "ring      {} at epoch {}", self.ring, self.epoch)?;
        writeln!(
            out,
            "exported  {}, in {took}",
            render::ago(self.started_at_ms)
        )?;
        writeln!(out, "keys      {}", grouped(self.keys.0))?;
        if self.tags.0 > 0 {
            writeln!(out, "tags      {}", grouped(self.tags.0))?;
        }
        writeln!(out, "size      {}", render::size(self.bytes.0))
    }
}
