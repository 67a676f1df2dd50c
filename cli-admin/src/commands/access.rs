//! `annulus access`: revoke and restore identities.

use std::io::{self, Write};

use annulus_client::security::Identity;
use clap::Subcommand;
use serde::Serialize;

use crate::{
    admin::read_mode,
    exit::Result,
    input::Global,
    output::{
        render::{self, Render, Wide},
        tls::{date, time},
    },
};

/// `annulus access ..`.
#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// Refuse every certificate of an identity and close its connections
    #[command(after_help = "Example:\n  annulus access revoke operator/bob --reason offboarded")]
    Revoke {
        /// The identity, as ROLE/NAME
        #[arg(value_parser = parse_identity)]
        identity: String,
    },
    /// Accept a revoked identity again, including its old certificates
    Restore {
        /// The identity, as ROLE/NAME
        #[arg(value_parser = parse_identity)]
        identity: String,
    },
    /// List revoked identities
    List {
        /// Read the contacted server's local state, which may be stale
        #[arg(long)]
        local: bool,
    },
}

/// Runs `annulus access ..`.
pub async fn run(global: &Global, command: AccessCommand) -> Result {
    let admin = global.admin()?;
    let (response, identity, revoked) = match command {
        AccessCommand::Revoke { identity } => {
            let mut response = admin.revoke_identity(&identity).await?;
            let note = "names are not checked against issued certificates; verify the spelling";
            response.notes.push(note.to_owned());
            (response, identity, true)
        }
        AccessCommand::Restore { identity } => {
            (admin.restore_identity(&identity).await?, identity, false)
        }
        AccessCommand::List { local } => {
            let response = admin.list_revoked(read_mode(local)).await?;
            let revoked = response
                .revoked
                .into_iter()
                .map(|entry| Revoked {
                    identity: entry.identity,
                    time: date(time(entry.time_ms.into())),
                    time_ms: entry.time_ms.into(),
                    actor: entry.actor,
                    reason: Some(entry.reason).filter(|reason| !reason.is_empty()),
                })
                .collect();
            return render::print(global.output, &List { revoked });
        }
    };
    let changed = Changed {
        identity,
        revoked,
        notes: response.notes,
    };
    render::print(global.output, &changed)
}

/// Validates an identity but keeps its text, so that the server can reject a ring restriction in it
/// instead of ignoring it.
fn parse_identity(text: &str) -> std::result::Result<String, annulus_client::security::Error> {
    text.parse::<Identity>().map(|_| text.to_owned())
}

#[derive(Serialize)]
struct Changed {
    identity: String,
    revoked: bool,
    notes: Vec<String>,
}

impl Render for Changed {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        let verb = if self.revoked { "revoked" } else { "restored" };
        writeln!(out, "{verb} {}", self.identity)?;
        render::write_notes(out, &self.notes)
    }
}

#[derive(Serialize)]
struct List {
    revoked: Vec<Revoked>,
}

#[derive(Serialize)]
struct Revoked {
    identity: String,
    time: String,
    time_ms: Wide,
    actor: String,
    reason: Option<String>,
}

impl Render for List {
    fn table(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.revoked.is_empty() {
            return writeln!(out, "no revoked identities");
        }
        let mut table = render::columns(&["IDENTITY", "REVOKED", "BY", "REASON"]);
        for entry in &self.revoked {
            table.add_row([
                entry.identity.as_str(),
                &entry.time,
                &entry.actor,
                entry.reason.as_deref().unwrap_or("-"),
            ]);
        }
        render::write_table(out, &table)
    }
}
