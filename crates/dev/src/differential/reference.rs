//! The plain PostgreSQL server, whose responses are the expected ones.

use std::path::Path;

use anyhow::Result;

use super::sandbox::{Outcome, Sandbox};
use super::script::{Script, Step};
use crate::client::Server;
use crate::postgres::Postgres;

pub(super) const SETTINGS: &str = "fsync = off\nsynchronous_commit = off\nfull_page_writes = off\n\
    jit = off\nmax_connections = 120";

/// A step with the plain server's response.
#[derive(Clone, Debug)]
pub struct Expectation {
    /// The step.
    pub step: Step,
    /// The name under which the statistics count the step, if they do.
    pub kind: Option<String>,
    /// The response, which is empty unless the step is SQL.
    pub outcome: Outcome,
}

/// A running plain server.
pub struct Reference {
    pub(super) application: Server,
    major_version: u32,
    _postgres: Postgres,
}

impl Reference {
    /// Starts a server with the PostgreSQL binaries in `bin_dir`.
    ///
    /// # Errors
    /// When the server does not start, or lacks a contrib extension.
    pub async fn start(bin_dir: &Path) -> Result<Self> {
        let postgres = Postgres::start("the plain server", bin_dir, SETTINGS, "secret").await?;
        let application = install(postgres.server()).await?;
        postgres.server().try_rows(include_str!("sql/reference.sql")).await?;
        let major_version = major_version(&application).await?;
        Ok(Self { application, major_version, _postgres: postgres })
    }

    pub(super) fn major_version(&self) -> u32 {
        self.major_version
    }

    pub(super) async fn sandbox(&self) -> Result<Sandbox> {
        self.named_sandbox("differential_reference").await
    }

    pub(super) async fn named_sandbox(&self, schema: &str) -> Result<Sandbox> {
        Sandbox::create(&self.application, schema).await
    }

    /// Runs a script and records the responses.
    pub(super) async fn record(&self, script: &Script) -> Result<Vec<Expectation>> {
        let mut sandbox = self.sandbox().await?;
        let mut expectations = Vec::new();
        for step in &script.steps {
            let (kind, outcome) = match step {
                Step::Sql(sql) => (Some("replayed".to_owned()), sandbox.execute(sql).await?),
                Step::Compare | Step::Switchover => (None, Outcome::default()),
            };
            expectations.push(Expectation { step: step.clone(), kind, outcome });
        }
        sandbox.remove().await?;
        Ok(expectations)
    }
}

/// Creates the extensions and the ordinary role that scenarios use, and returns the role's login.
pub(super) async fn install(superuser: &Server) -> Result<Server> {
    let password = format!("{:x}", rand::random::<u128>());
    superuser.try_rows(&include_str!("sql/install.sql").replace(":password", &password)).await?;
    Ok(Server { user: "differential".to_owned(), password, ..superuser.clone() })
}

pub(super) async fn major_version(server: &Server) -> Result<u32> {
    Ok(server.try_rows("show server_version_num").await?.concat().parse::<u32>()? / 10_000)
}
