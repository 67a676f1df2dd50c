//! Logins that do not come from a tables file.

use std::path::PathBuf;

use crate::{Error, Progress, SetupError, TablesFile, install};

/// A database and a role. The password comes from `PGPASSWORD`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Login {
    /// The database's name.
    pub database: String,
    /// The role's name.
    pub user: String,
    /// A tables file's `tls.mode`.
    pub tls_mode: Option<String>,
    /// A tables file's `tls.ca`.
    pub ca: Option<PathBuf>,
    /// Lets the password go to another host without a `tls_mode`.
    pub insecure_secrets: bool,
}

impl Login {
    /// Takes the TLS settings from `PGSSLMODE` and `PGSSLROOTCERT`.
    pub fn new(database: String, user: String) -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let tls_mode = variable("PGSSLMODE");
        let verifies = tls_mode
            .as_ref()
            .is_some_and(|mode| mode.starts_with("verify-"));
        let ca = variable("PGSSLROOTCERT").filter(|path| verifies && path != "system");
        Self {
            database,
            user,
            tls_mode,
            ca: ca.map(|path| std::path::absolute(&path).unwrap_or_else(|_| path.into())),
            insecure_secrets: false,
        }
    }

    /// The `[tls]` section of a tables file, or nothing.
    pub(super) fn tls_section(&self) -> String {
        let mode = self
            .tls_mode
            .iter()
            .map(|mode| format!("\n[tls]\nmode = {}\n", string(mode)));
        let ca = self
            .ca
            .iter()
            .map(|path| format!("ca = {}\n", string(&path.to_string_lossy())));
        mode.chain(ca).collect()
    }

    /// A tables file that is good only for connecting.
    pub(super) fn file(&self) -> Result<TablesFile, Error> {
        let text = format!(
            "database = {}\nuser = {}\ntable = [{{name = 't', tenant = 'c'}}]\n{}",
            string(&self.database),
            string(&self.user),
            self.tls_section()
        );
        let mut file = TablesFile::parse(&text).map_err(|reason| {
            Error::Refused(format!(
                "the database, the role or PGSSLMODE is invalid: {reason}"
            ))
        })?;
        file.takes_tls_from_environment = true;
        Ok(file.with_insecure_secrets(self.insecure_secrets))
    }
}

/// Quotes a value for TOML.
pub(super) fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl TablesFile {
    /// Repairs, installs and enforces in a test database, which then serves every slot. `login` is that of the tables' owner.
    ///
    /// # Errors
    /// As for [`crate::Setup::run_file`]. It also refuses a member of a ring, and the file's own database.
    pub async fn prepare_test(
        &self,
        login: &Login,
        address: &str,
        dry_run: bool,
        report: &mut impl FnMut(Progress),
    ) -> Result<(), SetupError> {
        if login.database == self.database {
            return Err(Error::Refused(format!(
                "{} is the tables file's own database, expected a test database with another name",
                self.database
            ))
            .into());
        }
        let (mut file, owner) = (self.clone(), login.file()?);
        (file.verifies_host, file.is_for_tests) = (owner.verifies_host, true);
        (file.has_tls_mode, file.takes_tls_from_environment) = (owner.has_tls_mode, true);
        file.insecure_secrets |= owner.insecure_secrets;
        let config = &mut file.config;
        (config.database, config.user) = (owner.config.database, owner.config.user);
        (config.password_file, config.tls) = (None, owner.config.tls);
        if let Some(served) = install::served(&file.connect(address).await?).await? {
            return Err(Error::Refused(format!(
                "{address} is the shard {} of the ring {}, expected a test database",
                served.node, served.ring
            ))
            .into());
        }
        let addresses = [address.to_owned()];
        if dry_run {
            let install = crate::Setup::Install;
            return install.run_file(&file, &addresses, true, report).await;
        }
        install::converge(&file, &addresses, &addresses, |_| true, report).await
    }
}
