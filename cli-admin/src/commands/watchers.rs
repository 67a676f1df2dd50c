//! `annulus watchers`: show the epoch and lag of a ring's watchers across all servers.

use std::io::{self, Write};

use annulus_client::admin::Read;
use annulus_proto::v1;
use annulus_ring::RingName;
use clap::Args;
use futures::future::join_all;
use serde::Serialize;

use crate::{
    admin::survey::PROBE_LIMIT,
    exit::Result,
    input::Global,
    output::render::{self, Render, Wide, span},
};

/// `annulus watchers`.
#[derive(Clone, Debug, Args)]
pub struct WatchersArgs {
    /// Ring name
    pub ring: RingName,
}

/// The most lagging watchers to list.
const SLOWEST: usize = 10;

/// Runs `annulus watchers`.
pub async fn run(global: &Global, args: &WatchersArgs) -> Result {
    let responses = adoption(global, &args.ring).await?;
    let view = Adopted::new(args.ring.to_string(), responses);
    render::print(global.output, &view)
}

/// Asks all servers concurrently about their watchers of the ring.
async fn adoption(
    global: &Global,
    ring: &RingName,
) -> Result<Vec<(String, Result<v1::Adoption, String>)>> {
    let admin = global.admin()?;
    // Fail with a clear error if no server responds or the ring does not exist.
    admin.ring(ring, Read::Linearizable).await?;
    let servers = admin
        .cluster_status_with(Read::Linearizable, v1::RingDetail::Omitted)
        .await?
        .servers;
    let ask = async |endpoint: String| {
        let one = global
            .at(vec![endpoint], global.timeout.min(PROBE_LIMIT))
            .admin()
            .map_err(|error| error.to_string())?;
        let status = one.ring(ring, Read::Local).await;
        let status = status.map_err(|error| error.to_string())?;
        Ok(status.adoption.unwrap_or_default())
    };
    let asked = servers.into_iter().map(async |server| {
        let responses = ask(server.endpoint.clone()).await;
        (server.endpoint, responses)
    });
    Ok(join_all(asked).await)
}

/// The epochs that a ring's watchers have adopted.
#[derive(Debug, Serialize)]
pub struct Adopted {
    ring: String,
    /// The newest epoch that any watcher has applied.
    epoch: Wide,
    watchers: u32,
    /// The watchers that are at `epoch`.
    adopted: u32,
    servers: Vec<AtServer>,
    /// Watchers at older epochs, oldest first.
    slowest: Vec<Slow>,
    /// Watchers whose snapshot differed from their server's for the same epoch, which indicates a bug.
    forks: Vec<Forked>,
}

#[derive(Debug, Serialize)]
struct Forked {
    name: String,
    address: String,
    server: String,
    epoch: Wide,
    ago_ms: Wide,
}

#[derive(Debug, Serialize)]
struct AtServer {
    endpoint: String,
    /// The error, if the server could not be queried.
    trouble: Option<String>,
    watchers: u32,
    adopted: u32,
    /// Time from the epoch's publication on this server until 50% of its watchers had applied it.
    after_50_ms: Option<Wide>,
    after_99_ms: Option<Wide>,
    after_100_ms: Option<Wide>,
}

#[derive(Debug, Serialize)]
struct Slow {
    name: String,
    address: String,
    server: String,
    applied: Wide,
    open_ms: Wide,
    /// The age of the watcher's snapshot, as last reported.
    age_ms: Option<Wide>,
    /// The time since that report.
    reported_ms_ago: Option<Wide>,
}

impl Slow {
    /// A frozen watcher stops reporting, so its snapshot's age means nothing without the report's.
    fn last_report(&self) -> String {
        let when = match self.reported_ms_ago {
            Some(ago) => format!("{} ago", span(ago.0)),
            None => "at an unknown time".to_owned(),
        };
        match (self.age_ms, self.reported_ms_ago) {
            (Some(age), _) => format!(
                "; last reported {when}, when its snapshot was {} old",
                span(age.0)
            ),
            (None, Some(_)) => format!("; last reported {when}"),
            (None, None) => String::new(),
        }
    }
}

impl Adopted {
    /// Combines the response or error of each endpoint.
    pub fn new(ring: String, responses: Vec<(String, Result<v1::Adoption, String>)>) -> Self {
        let known = || {
            responses
                .iter()
                .filter_map(|(_, response)| response.as_ref().ok())
        };
        let epoch = known()
            .map(|adoption| adoption.epoch)
            .max()
            .unwrap_or_default();
        let mut slowest: Vec<Slow> = Vec::new();
        for (server, one) in &responses {
            let watchers = one.iter().flat_map(|adoption| &adoption.slowest);
            let behind = watchers.filter(|watcher| watcher.applied < epoch);
            slowest.extend(behind.map(|watcher| Slow {
                name: watcher.name.clone(),
                address: watcher.address.clone(),
                server: server.clone(),
                applied: Wide(watcher.applied),
                open_ms: Wide(watcher.open_ms),
                age_ms: watcher.age_ms.map(Wide),
                reported_ms_ago: watcher.reported_ms_ago.map(Wide),
            }));
        }
        slowest.sort_by_key(|slow| (slow.applied, slow.address.clone()));
        slowest.truncate(SLOWEST);
        let forks = responses.iter().filter_map(|(server, response)| {
            let fork = response.as_ref().ok()?.fork.as_ref()?;
            Some(Forked {
                name: fork.name.clone(),
                address: fork.address.clone(),
                server: server.clone(),
                epoch: Wide(fork.held.as_ref().map_or(0, |held| held.epoch)),
                ago_ms: Wide(fork.ago_ms),
            })
        });
        let forks = forks.collect();
        // If a server's newest reported epoch is older, none of its watchers is current.
        let adopted = |adoption: &v1::Adoption| {
            if adoption.epoch == epoch {
                adoption.adopted
            } else {
                0
            }
        };
        let (watchers, all) = known().fold((0, 0), |(watchers, all), adoption| {
            (watchers + adoption.watchers, all + adopted(adoption))
        });
        let at_server = |(endpoint, response): (String, Result<v1::Adoption, String>)| {
            let (response, trouble) = match response {
                Ok(response) => (response, None),
                Err(trouble) => (v1::Adoption::default(), Some(trouble)),
            };
            let after = |ms: Option<u64>| ms.filter(|_| response.epoch == epoch).map(Wide);
            AtServer {
                endpoint,
                trouble,
                watchers: response.watchers,
                adopted: adopted(&response),
                after_50_ms: after(response.after_50_ms),
                after_99_ms: after(response.after_99_ms),
                after_100_ms: after(response.after_100_ms),
            }
        };
        Self {
            ring,
            epoch: Wide(epoch),
            watchers,
            adopted: all,
            servers: responses.into_iter().map(at_server).collect(),
            slowest,
            forks,
        }
    }
}

impl Render for Adopted {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.watchers == 0 {
            writeln!(out, "ring {}: no watcher is connected", self.ring)?;
        } else {
            writeln!(
                out,
                "ring {}: {} of {} watchers are at epoch {}",
                self.ring, self.adopted, self.watchers, self.epoch
            )?;
        }
        let mut table =
            render::columns(&["SERVER", "WATCHERS", "CURRENT", "50 %", "99 %", "100 %"]);
        let time = |ms: Option<Wide>| ms.map_or_else(|| "-".to_owned(), |ms| span(ms.0));
        for server in &self.servers {
            table.add_row([
                server.endpoint.clone(),
                server.watchers.to_string(),
                server.adopted.to_string(),
                time(server.after_50_ms),
                time(server.after_99_ms),
                time(server.after_100_ms),
            ]);
        }
        render::write_table(out, &table)?;
        for server in &self.servers {
            if let Some(trouble) = &server.trouble {
                writeln!(out, "{} is unavailable: {trouble}", server.endpoint)?;
            }
        }
        for fork in &self.forks {
            writeln!(
                out,
                "FORK: {} ({}) held a different snapshot at epoch {} than {}, {} ago; \
                 restart it without its snapshot cache and report this as a bug",
                fork.name,
                fork.address,
                fork.epoch,
                fork.server,
                span(fork.ago_ms.0)
            )?;
        }
        for slow in &self.slowest {
            let at = match slow.applied {
                Wide(0) => "has not reported an epoch".to_owned(),
                applied => format!("is at epoch {applied}"),
            };
            writeln!(
                out,
                "{} ({}) {at}, connected to {} for {}{}",
                slow.name,
                slow.address,
                slow.server,
                span(slow.open_ms.0),
                slow.last_report()
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchers_of_all_servers_are_counted_against_the_newest_epoch() {
        let watcher = |name: &str, applied| v1::Watcher {
            name: name.to_owned(),
            address: "10.0.0.1:5".to_owned(),
            applied,
            open_ms: 90_000,
            age_ms: (applied == 7).then_some(2_000),
            reported_ms_ago: (name == "late").then_some(40_000),
        };
        let adoption = |epoch, adopted, slowest| v1::Adoption {
            epoch,
            watchers: 10,
            adopted,
            after_50_ms: Some(200),
            slowest,
            ..v1::Adoption::default()
        };
        let fork = v1::Fork {
            name: "odd".to_owned(),
            address: "10.0.0.2:5".to_owned(),
            held: Some(v1::EpochRef {
                epoch: 6,
                ..v1::EpochRef::default()
            }),
            ago_ms: 30_000,
        };
        let responses = vec![
            (
                "a:1".to_owned(),
                Ok(adoption(8, 9, vec![watcher("late", 7), watcher("w", 8)])),
            ),
            (
                "b:1".to_owned(),
                Ok(v1::Adoption {
                    fork: Some(fork),
                    ..adoption(7, 10, vec![watcher("old", 7), watcher("mute", 0)])
                }),
            ),
            ("c:1".to_owned(), Err("no response".to_owned())),
        ];
        let mut out = Vec::new();
        let adopted = Adopted::new("users".to_owned(), responses);
        adopted.table(&mut out).expect("memory");
        let shown = String::from_utf8(out).expect("text");
        assert_eq!(
            shown,
            "ring users: 9 of 20 watchers are at epoch 8\n\
             SERVER  WATCHERS  CURRENT  50 %    99 %  100 %\n\
             a:1     10        9        200 ms  -     -\n\
             b:1     10        0        -       -     -\n\
             c:1     0         0        -       -     -\n\
             c:1 is unavailable: no response\n\
             FORK: odd (10.0.0.2:5) held a different snapshot at epoch 6 than b:1, 30.0 s ago; \
             restart it without its snapshot cache and report this as a bug\n\
             mute (10.0.0.1:5) has not reported an epoch, connected to b:1 for 1 min 30 s\n\
             late (10.0.0.1:5) is at epoch 7, connected to a:1 for 1 min 30 s; last reported 40.0 s ago, when its snapshot was 2.0 s old\n\
             old (10.0.0.1:5) is at epoch 7, connected to b:1 for 1 min 30 s; last reported at an unknown time, when its snapshot was 2.0 s old\n"
        );
    }
}
