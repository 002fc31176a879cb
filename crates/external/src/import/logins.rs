//! Finds the roles that can log in to the source, but could not log in to the cluster with the same password.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_pg::scram::Verifier;

use super::findings::Findings;
use crate::tables::{enumerate, texts};

struct Role {
    can_log_in: bool,
    /// The password, or `None` if the role has none or it cannot be read.
    password: Option<String>,
    is_connected: bool,
}

/// The roles of both sides, by name.
pub(super) struct Logins {
    source: BTreeMap<String, Role>,
    cluster: BTreeMap<String, Role>,
}

impl Role {
    fn has_scram(&self) -> bool {
        self.password.as_deref().and_then(Verifier::parse).is_some()
    }

    fn has_md5(&self) -> bool {
        self.password.is_some() && !self.has_scram()
    }
}

impl Logins {
    pub(super) async fn read(remote: &Client, local: &Client) -> Result<Self> {
        Ok(Self { source: roles(remote).await?, cluster: roles(local).await? })
    }

    /// Reports the passwords that an import would not carry over.
    pub(super) fn check_import(&self, findings: &mut Findings) {
        findings.warn(
            "The endpoints reject MD5 passwords. Before the cutover, set the passwords of these roles in the cluster",
            self.select(|source, cluster| cluster.unwrap_or(source).has_md5()),
        );
        findings.warn(
            "These roles have no password that the import can read; set one in the cluster before the cutover",
            self.select(|source, cluster| cluster.is_none() && source.password.is_none()),
        );
        findings.warn(
            "These roles exist in the cluster, and keep its passwords and attributes",
            self.select(|_, cluster| cluster.is_some()),
        );
    }

    /// Fails if the cutover would lock out a role with an MD5 password or with a session. Returns a warning about
    /// the other roles, or an empty string.
    pub(super) fn check_cutover(&self) -> Result<String> {
        let locked_out = self.select(|source, cluster| {
            cluster.map_or(source.is_connected, |role| {
                role.can_log_in && (role.has_md5() || source.is_connected && !role.has_scram())
            })
        });
        ensure!(
            locked_out.is_empty(),
            "these roles could not log in to the cluster, where they are missing, or have an MD5 password or none: {}. \
             With `synapsedb psql --admin`, give each role a password, or NOLOGIN if it is not needed",
            enumerate(&locked_out)
        );
        let doubtful = self.select(|source, cluster| {
            cluster.is_none_or(|role| {
                !role.has_scram() || source.has_scram() && role.password != source.password
            })
        });
        let warning =
            "Warning: The source's passwords of these roles might not work in the cluster";
        Ok(if doubtful.is_empty() {
            String::new()
        } else {
            format!("{warning}: {}.\n", enumerate(&doubtful))
        })
    }

    /// Returns the source's login roles that meet a condition, which also receives the cluster's role of the same name.
    fn select(&self, condition: impl Fn(&Role, Option<&Role>) -> bool) -> Vec<String> {
        self.source
            .iter()
            .filter(|(name, role)| role.can_log_in && condition(role, self.cluster.get(*name)))
            .map(|(name, _)| name.clone())
            .collect()
    }
}

async fn roles(client: &Client) -> Result<BTreeMap<String, Role>> {
    let is_superuser = texts(client, "show is_superuser").await? == ["on"];
    let catalog = if is_superuser { "pg_authid" } else { "pg_roles" };
    let sql = quote::fill(include_str!("logins.sql"), &[("catalog", catalog)]);
    let role = |row: tokio_postgres::Row| {
        (
            row.get(0),
            Role { can_log_in: row.get(1), password: row.get(2), is_connected: row.get(3) },
        )
    };
    Ok(client.query(&sql, &[]).await?.into_iter().map(role).collect())
}
