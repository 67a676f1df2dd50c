//! `annulus cluster verify`.

use std::{
    collections::BTreeSet,
    io::{self, Write},
};

use serde::Serialize;

use crate::{
    admin::survey::survey,
    exit::{Failure, Result},
    input::Global,
    output::render::{self, Render, Wide},
};

pub async fn run(global: &Global) -> Result {
    let admin = global.admin()?;
    let response = admin.verify_state().await?;
    let servers = response.servers.iter().map(|server| Server {
        id: server.id.into(),
        state_hash: (!server.state_hash.is_empty()).then(|| hex::encode(&server.state_hash)),
    });
    let view = Hashes {
        index: response.index.into(),
        servers: servers.collect(),
    };
    render::print(global.output, &view)?;
    let next = "`annulus cluster status` shows the cause";
    let hashes = view.servers.iter().flat_map(|server| &server.state_hash);
    let distinct: BTreeSet<_> = hashes.collect();
    if distinct.len() > 1 {
        return Err(Failure::failed("the servers' state hashes differ", next));
    }
    let missing = Vec::from_iter(
        view.servers
            .iter()
            .filter(|server| server.state_hash.is_none()),
    );
    if !missing.is_empty() {
        let survey = survey(global).await;
        let causes = missing
            .iter()
            .map(|Server { id, .. }| match survey.unreachable_at(id.0) {
                Some(endpoint) => format!("server {id} at {endpoint} is unreachable"),
                None => format!("server {id} reported no state hash within --timeout"),
            });
        let message = Vec::from_iter(causes).join("; ");
        return Err(Failure::unavailable(message, next));
    }
    eprintln!("all servers hold the same state");
    Ok(())
}

#[derive(Serialize)]
struct Hashes {
    index: Wide,
    servers: Vec<Server>,
}

#[derive(Serialize)]
struct Server {
    id: Wide,
    state_hash: Option<String>,
}

impl Render for Hashes {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = render::columns(&["SERVER", "LOG INDEX", "STATE HASH"]);
        for server in &self.servers {
            table.add_row([
                &server.id.to_string(),
                &self.index.to_string(),
                server.state_hash.as_deref().unwrap_or("-"),
            ]);
        }
        render::write_table(out, &table)
    }
}
