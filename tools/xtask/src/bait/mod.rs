//! Baits: known bugs built in under the feature `bait` and chosen by name at run time. A suite
//! that stays green with one of them proves nothing.

mod known;
mod suites;

use std::time::Instant;

use anyhow::{Result, bail, ensure};

use self::{
    known::{BAITS, Bait},
    suites::{Built, Suite},
};
use crate::page;

/// One line of the table.
struct Row {
    bait: &'static Bait,
    is_found: bool,
    /// How many seeds it took, where the layer has seeds.
    seeds: Option<u64>,
    seconds: f64,
}

/// Runs the tests without a bait (must be green), then the one of each bait with it (must be red).
/// `writes` puts the table into the page.
pub fn run(only: Option<&str>, writes: bool) -> Result<()> {
    let wanted = |bait: &&Bait| only.is_none_or(|name| name == bait.name);
    let baits: Vec<&Bait> = BAITS.iter().filter(wanted).collect();
    if baits.is_empty() {
        let known: Vec<&str> = BAITS.iter().map(|bait| bait.name).collect();
        bail!("no such bait; known: {}", known.join(", "));
    }
    let mut suites: Vec<&Suite> = baits.iter().map(|bait| bait.suite).collect();
    suites.sort_unstable();
    suites.dedup();
    eprintln!("-- building the tests with baits in them");
    let built = suites::build(&suites)?;
    for suite in suites {
        all_green(&built, suite, &baits)?;
    }
    let mut rows = Vec::new();
    for bait in baits {
        eprintln!("-- {}: {}", bait.name, bait.rule);
        let start = Instant::now();
        let outcome = built.run(bait.suite, &[bait.test], Some(bait.name))?;
        rows.push(Row {
            bait,
            is_found: outcome.is_red,
            seeds: seeds(&outcome.said),
            seconds: start.elapsed().as_secs_f64(),
        });
    }
    print(&rows);
    if writes {
        page::write("baits", &table(&rows))?;
    }
    let missed = rows.iter().filter(|row| !row.is_found);
    let missed: Vec<&str> = missed.map(|row| row.bait.name).collect();
    ensure!(missed.is_empty(), "nobody notices {}", missed.join(", "));
    Ok(())
}

/// A test that is red anyhow notices nothing.
fn all_green(built: &Built, suite: &Suite, baits: &[&Bait]) -> Result<()> {
    let tests = baits.iter().filter(|bait| bait.suite == suite);
    let mut tests: Vec<&str> = tests.map(|bait| bait.test).collect();
    tests.sort_unstable();
    tests.dedup();
    let clean = built.run(suite, &tests, None)?;
    ensure!(!clean.is_red, "red without a bait:\n{}", clean.said);
    Ok(())
}

/// Seeds that the model tried until one showed it, from its line "seed 1, episode 12, after ...".
fn seeds(said: &str) -> Option<u64> {
    let (_, rest) = said.split_once(", episode ")?;
    let (number, _) = rest.split_once(',')?;
    Some(number.parse::<u64>().ok()? + 1)
}

impl Row {
    /// "the model, after 3 seeds", or that nobody noticed.
    fn found_by(&self) -> String {
        let layer = self.bait.suite.layer;
        match (self.is_found, self.seeds) {
            (false, _) => "NOBODY".to_owned(),
            (true, Some(1)) => format!("{layer}, the first seed"),
            (true, Some(seeds)) => format!("{layer}, after {seeds} seeds"),
            (true, None) => layer.to_owned(),
        }
    }
}

fn print(rows: &[Row]) {
    let (bait, found, time) = ("LEFT OUT", "FOUND BY", "TIME");
    println!("{bait:<32} {found:<27} {time:>6}  TEST");
    for row in rows {
        let Bait {
            name, rule, test, ..
        } = row.bait;
        let (found, seconds) = (row.found_by(), row.seconds);
        println!("{name:<32} {found:<27} {seconds:>4.1} s  {test}");
        println!("{:<32} {rule}", "");
    }
    println!("{}", sum(rows));
}

/// "71 of 71 found: 35 by one story, 19 by the model, ...".
fn sum(rows: &[Row]) -> String {
    let mut layers: Vec<(&str, usize)> = Vec::new();
    for row in rows.iter().filter(|row| row.is_found) {
        match layers
            .iter_mut()
            .find(|(layer, _)| *layer == row.bait.suite.layer)
        {
            Some((_, count)) => *count += 1,
            None => layers.push((row.bait.suite.layer, 1)),
        }
    }
    let found: usize = layers.iter().map(|(_, count)| count).sum();
    let layers: Vec<String> = layers
        .iter()
        .map(|(layer, count)| format!("{count} by {layer}"))
        .collect();
    format!("{found} of {} found: {}", rows.len(), layers.join(", "))
}

/// The same for the page.
fn table(rows: &[Row]) -> String {
    let mut text = format!("{}.\n\n", sum(rows));
    text.push_str("| rule that is left out | bait | found by | in |\n|---|---|---|---|\n");
    for row in rows {
        let Bait { name, rule, .. } = row.bait;
        let (found, seconds) = (row.found_by(), row.seconds);
        text.push_str(&format!(
            "| {rule} | `{name}` | {found} | {seconds:.1} s |\n"
        ));
    }
    text
}
