//! Reads a role's password verifier and login privileges from the local server, also for other agents.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use serde::{Deserialize, Serialize};
use synapsedb_pg::client::{self, Client};
use tokio::sync::Mutex;

use crate::route::cluster::Cluster;
use crate::servers::account::identity::{NodeRole, oid_in};
use crate::servers::trusted_login::ROLE_SERVICE;

/// The settings of the lookup session. Planning the lookup would take longer than executing it.
const SESSION_SETTINGS: [(&str, &str); 3] =
    [("search_path", "pg_catalog"), ("plan_cache_mode", "force_generic_plan"), ("jit", "off")];

/// The login attributes of a role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Role {
    /// `pg_authid.rolpassword`, unless it has expired.
    pub(crate) verifier: Option<String>,
    /// The role may log in.
    pub(crate) may_login: bool,
    /// `rolconnlimit`; negative for none.
    pub(crate) connections_max: i32,
    /// The database exists and the role may connect to it.
    pub(crate) may_connect: bool,
    /// The role's identity and the initial settings of its sessions in the database, as text.
    pub(crate) defaults: String,
    /// `rolsuper`.
    pub(crate) is_superuser: bool,
    /// A member of `pg_monitor`.
    pub(crate) may_monitor: bool,
    /// `datconnlimit` of the database; negative for none.
    pub(crate) database_connections_max: i32,
    /// The `synapsedb.commit_scope` that the role or the database sets.
    #[serde(default)]
    pub(crate) commit_scope: Option<String>,
    /// The roles that this role is a direct or indirect member of. Older agents omit this and the following fields.
    #[serde(default)]
    pub(crate) memberships: Option<Vec<String>>,
    /// The role's other attributes and its settings for all databases.
    #[serde(default)]
    role_digest: Option<String>,
    /// The role's settings in the database; `None` if the database does not exist.
    #[serde(default)]
    database_digest: Option<String>,
    /// The role is the bootstrap superuser or the agent's role, which are not replicated.
    #[serde(default)]
    pub(crate) is_local: bool,
    /// The database may have a login event trigger. The server clears this flag at the first login without one.
    #[serde(default)]
    pub(crate) has_login_trigger: bool,
    /// The `synapsedb.route` that the role or the database sets.
    #[serde(default)]
    pub(crate) route: Option<String>,
}

impl Role {
    pub(super) fn identity(&self) -> Option<NodeRole> {
        Some(NodeRole { oid: oid_in(&self.defaults)?, verifier: self.verifier.clone() })
    }

    /// Everything that a server evaluates only when a session starts. A `role` setting depends on the memberships.
    pub(super) fn initial_state(&self) -> String {
        format!("{} {} {:?}", self.defaults, self.is_superuser, self.memberships)
    }

    /// Whether the database exists and the role may not connect to it.
    pub(super) fn is_denied_database(&self) -> bool {
        !self.may_connect && self.database_digest.is_some()
    }

    /// Whether another node has the same definition, as far as both agents report it.
    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        let is_detailed = self.role_digest.is_some() && other.role_digest.is_some();
        self.verifier == other.verifier
            && self.may_login == other.may_login
            && self.connections_max == other.connections_max
            && self.is_superuser == other.is_superuser
            && (!is_detailed
                || self.role_digest == other.role_digest && self.memberships == other.memberships)
    }

    /// Whether another node has the same privileges and settings for the role in the database, if both have the
    /// database.
    pub(super) fn agrees_in_database(&self, other: &Self) -> bool {
        self.database_digest.is_none()
            || other.database_digest.is_none()
            || self.database_digest == other.database_digest
                && self.may_connect == other.may_connect
                && self.database_connections_max == other.database_connections_max
    }
}

/// Why a role could not be looked up on the local server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LookupError {
    #[error("the server is not responding")]
    Unresponsive,
    #[error(transparent)]
    Query(#[from] synapsedb_pg::Error),
}

/// A session that reads roles from the local server.
pub(super) struct Catalog {
    control: Option<synapsedb_pg::Config>,
    client: ArcSwapOption<Client>,
    /// Keeps concurrent lookups from opening a session each.
    connecting: Mutex<()>,
}

/// Serves role lookups for peers.
pub(crate) fn serve(cluster: &Cluster) {
    let Some(peers) = &cluster.peers else { return };
    let catalog = Arc::new(Catalog::new(cluster));
    peers.serve_json(ROLE_SERVICE, &catalog, |catalog, _, names: (String, String)| async move {
        catalog.read(&names.0, &names.1).await.map_err(|error| error.to_string())
    });
}

impl Catalog {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let control = cluster.local.as_ref().map(|local| {
            let mut control = synapsedb_pg::Config {
                database: "postgres".to_owned(),
                application_name: "synapsedb router".to_owned(),
                ..local.control.clone()
            };
            control
                .options
                .extend(SESSION_SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())));
            control
        });
        Self { control, client: ArcSwapOption::empty(), connecting: Mutex::default() }
    }

    pub(super) fn disconnect(&self) {
        self.client.store(None);
    }

    /// Returns `None` if the role does not exist.
    pub(super) async fn read(
        &self,
        user: &str,
        database: &str,
    ) -> Result<Option<Role>, LookupError> {
        let outcome = self.query(user, database).await;
        if outcome.is_ok() {
            return outcome;
        }
        // The session may have ended with a restart of the server.
        self.disconnect();
        self.query(user, database).await
    }

    async fn query(&self, user: &str, database: &str) -> Result<Option<Role>, LookupError> {
        let client = self.client().await?;
        let rows = client
            .query_again(include_str!("roles.sql"), &[&user, &database])
            .await
            .map_err(synapsedb_pg::Error::from)?;
        Ok(rows.first().map(|row| Role {
            verifier: row.get(0),
            may_login: row.get(1),
            connections_max: row.get(2),
            may_connect: row.get(3),
            defaults: row.get(4),
            commit_scope: row.get(8),
            is_superuser: row.get(5),
            may_monitor: row.get(6),
            database_connections_max: row.get(7),
            memberships: row.get(9),
            role_digest: row.get(10),
            database_digest: row.get(11),
            is_local: row.get(12),
            has_login_trigger: row.get(13),
            route: row.get(14),
        }))
    }

    async fn client(&self) -> Result<Arc<Client>, synapsedb_pg::Error> {
        let _connecting = self.connecting.lock().await;
        if let Some(client) = self.client.load_full().filter(|client| !client.is_closed()) {
            return Ok(client);
        }
        let Some(control) = &self.control else {
            let text = "this agent has no local server for role lookups";
            return Err(synapsedb_pg::Error::new(synapsedb_pg::ErrorKind::Unreachable, text));
        };
        let client = Arc::new(client::connect(control).await?);
        self.client.store(Some(Arc::clone(&client)));
        Ok(client)
    }
}
