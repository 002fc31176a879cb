//! The arguments that `plan` and `apply` share: the files, and the role that runs them.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde::de::DeserializeOwned;
use synapsedb_cluster::postgres::admin;
use synapsedb_ops::layout::Cluster;
use synapsedb_pg::conn::Connection;
use synapsedb_pg::scram::Keys;
use synapsedb_pg::{Config, ErrorKind, Host};
use synapsedb_schema::migration::Submission;

use super::files;
use crate::cli::{DatabaseSelection, api, psql, runtime};

/// The owner of the database, and the database.
const OWNER: &str = "synapsedb";

#[derive(clap::Args)]
pub(super) struct Source {
    /// An SQL file, or a directory of them
    #[arg(value_name = "FILE | DIR")]
    path: PathBuf,
    /// The role that runs the files, with its password in PGPASSWORD
    #[arg(long, short = 'U', value_name = "ROLE", default_value = OWNER)]
    username: String,
    /// Run the files as the superuser synapsedb_admin, with the password from the node's secrets/admin.password
    #[arg(long, conflicts_with = "username")]
    admin: bool,
}

impl Source {
    /// Posts the files to an agent on this host, so that the role's keys do not cross the network unencrypted.
    pub(super) fn post<T: DeserializeOwned>(
        &self,
        data: &DatabaseSelection,
        route: &str,
    ) -> Result<(Cluster, T)> {
        // Read first: root then becomes the owner of the cluster directory.
        let files = files::read(&self.path)?;
        let cluster = data.cluster()?;
        let mut local = cluster.clone();
        local.nodes = cluster.here().into_iter().cloned().collect();
        ensure!(
            !local.nodes.is_empty(),
            "no node runs on this host. Run the command on a node's host"
        );
        let (node, _) = api::get_first(&local, "/health")?;
        let (role, password) = self.credentials(&cluster)?;
        let servers = [node.server(), (node.host_name(), cluster.write_port)];
        let keys = runtime()?.block_on(log_in(&servers, role, password))?;
        let body = serde_json::to_value(Submission::new(role.to_owned(), &keys, files))?;
        let response = serde_json::from_value(api::post_within(node, route, &body, api::LONG)?)?;
        Ok((cluster, response))
    }

    fn credentials(&self, cluster: &Cluster) -> Result<(&str, String)> {
        let (role, stored) = match self.username.as_str() {
            _ if self.admin => (admin::ROLE, psql::admin_password(cluster)?),
            OWNER => (OWNER, psql::owner_password(cluster)?),
            role => (role, None),
        };
        let password = stored.or_else(|| std::env::var("PGPASSWORD").ok());
        let missing = || format!("the password of role \"{role}\" is required. Set PGPASSWORD");
        Ok((role, password.with_context(missing)?))
    }
}

/// Logs in to obtain the role's SCRAM keys, which the agents use in place of the password.
async fn log_in(servers: &[(&str, u16)], role: &str, password: String) -> Result<Arc<Keys>> {
    let mut failure =
        anyhow!("role \"{role}\" must authenticate with SCRAM-SHA-256 to run migrations");
    for &(host, port) in servers {
        let login = Config {
            host: Host::Tcp(host.to_owned()),
            port,
            user: role.to_owned(),
            password: Some(password.clone()),
            database: OWNER.to_owned(),
            ..Config::default()
        };
        match Connection::connect(&login, false).await {
            Ok(connection) => {
                connection.close().await;
                if let Some(keys) = login.keys.last() {
                    return Ok(keys);
                }
            }
            Err(error) if error.kind() == ErrorKind::Authentication => return Err(error.into()),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}
