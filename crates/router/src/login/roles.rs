//! Looks up a role's password verifier and login privileges.

use std::cell::RefCell;
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::gossip::{Facts, MemberState};
use synapsedb_pg::client::{self, Client};
use tokio::time::timeout;

use crate::route::cluster::Cluster;
use crate::servers::account::Account;

/// The service that looks up a role for a peer whose own server is down.
const SERVICE: &str = "router.role";
/// How long a peer may take to respond.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);
/// More roles than this are not remembered for the time when the server is down.
const REMEMBERED_MAX: usize = 10_000;
/// How long a server is waited for that has failed: it may just be back.
const FAILED_ASKED_FOR: Duration = Duration::from_millis(100);

/// A role, as far as its login goes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Role {
    /// `pg_authid.rolpassword`, unless it has expired.
    pub(crate) verifier: Option<String>,
    /// It may log in.
    pub(crate) may_login: bool,
    /// `rolconnlimit`; negative for none.
    pub(crate) connections_max: i32,
    /// The database exists and the role may connect to it.
    pub(crate) may_connect: bool,
    /// Which role it is, and the settings that its sessions in the database begin with, as text.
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
}

impl Role {
    /// Records the properties that concern the role's pools.
    pub(crate) fn apply_to(&self, account: &Account) {
        account.begins_with(&self.defaults);
        account.is_limited.set(self.connections_max >= 0 || self.database_connections_max >= 0);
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

/// Looks up roles on the local server, or on another node while the local server is down.
pub(crate) struct Roles {
    catalog: Catalog,
    /// As they were last seen, by role and database.
    remembered: RefCell<HashMap<(String, String), Option<Role>>>,
}

/// A session that reads roles from the local server.
struct Catalog {
    control: Option<synapsedb_pg::Config>,
    client: ArcSwapOption<Client>,
}

/// Serves role lookups for peers.
pub(crate) fn serve(cluster: &Cluster) {
    let Some(peers) = &cluster.peers else { return };
    let catalog = Arc::new(Catalog::new(cluster.local.as_ref().map(|local| local.control.clone())));
    peers.serve_json(SERVICE, &catalog, |catalog, _, names: (String, String)| async move {
        catalog.read(&names.0, &names.1).await.map_err(|error| error.to_string())
    });
}

impl Roles {
    /// `control` is how the agent's superuser reaches the server.
    pub(crate) fn new(control: Option<synapsedb_pg::Config>) -> Self {
        Self { catalog: Catalog::new(control), remembered: RefCell::default() }
    }

    /// Returns the role from the local server, else from a peer, else as it was last seen; `None` if it does not exist.
    ///
    /// # Errors
    /// The local server's error, if no peer responds and the role was never seen.
    pub(crate) async fn look_up(
        &self,
        cluster: &Cluster,
        user: &str,
        database: &str,
    ) -> Result<Option<Role>, LookupError> {
        let key = (user.to_owned(), database.to_owned());
        let mut asked = pin!(self.catalog.read(user, database));
        let outcome = loop {
            match timeout(FAILED_ASKED_FOR, &mut asked).await {
                Ok(outcome) => break outcome,
                Err(_) if cluster.server_has_failed(cluster.own) => {
                    self.catalog.client.store(None);
                    break Err(LookupError::Unresponsive);
                }
                Err(_) => {}
            }
        };
        let outcome = match outcome {
            Ok(role) => Ok(role),
            Err(error) => from_peer(cluster, &key).await.ok_or(error),
        };
        match outcome {
            Ok(role) => {
                let mut remembered = self.remembered.borrow_mut();
                if remembered.len() < REMEMBERED_MAX || remembered.contains_key(&key) {
                    remembered.insert(key, role.clone());
                }
                Ok(role)
            }
            Err(error) => self.remembered.borrow().get(&key).cloned().ok_or(error),
        }
    }
}

impl Catalog {
    fn new(control: Option<synapsedb_pg::Config>) -> Self {
        // No setting of a client reaches this session, and no name resolves but by its schema.
        let control = control.map(|control| synapsedb_pg::Config {
            database: "postgres".to_owned(),
            application_name: "synapsedb router".to_owned(),
            ..control
        });
        Self { control, client: ArcSwapOption::empty() }
    }

    async fn read(&self, user: &str, database: &str) -> Result<Option<Role>, LookupError> {
        let outcome = self.query(user, database).await;
        if outcome.is_ok() {
            return outcome;
        }
        // The session may have ended with a restart of the server.
        self.client.store(None);
        self.query(user, database).await
    }

    async fn query(&self, user: &str, database: &str) -> Result<Option<Role>, LookupError> {
        let client = self.client().await?;
        let row = client
            .query_opt(include_str!("roles.sql"), &[&user, &database])
            .await
            .map_err(synapsedb_pg::Error::from)?;
        Ok(row.map(|row| Role {
            verifier: row.get(0),
            may_login: row.get(1),
            connections_max: row.get(2),
            may_connect: row.get(3),
            defaults: row.get(4),
            commit_scope: row.get(8),
            is_superuser: row.get(5),
            may_monitor: row.get(6),
            database_connections_max: row.get(7),
        }))
    }

    async fn client(&self) -> Result<Arc<Client>, synapsedb_pg::Error> {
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

/// Requests a role from the peers whose servers are up, the primary first; `None` if no peer responds.
async fn from_peer(cluster: &Cluster, names: &(String, String)) -> Option<Option<Role>> {
    let peers = cluster.peers.as_ref()?;
    let state = Arc::clone(&cluster.state.borrow());
    let view = Arc::clone(&cluster.view.borrow());
    let mut nodes: Vec<_> = state.active_nodes().filter(|node| *node != cluster.own).collect();
    nodes.retain(|node| {
        view.members.get(node).is_some_and(|member| {
            member.state == MemberState::Alive
                && member.facts.as_ref().is_some_and(Facts::server_is_up)
        })
    });
    nodes.sort_by_key(|node| state.primary != Some(*node));
    for node in nodes {
        match peers.call_json(node, SERVICE, names, PEER_TIMEOUT).await {
            Ok(role) => return Some(role),
            Err(error) => tracing::debug!(%node, "could not look up a role on a peer: {error}"),
        }
    }
    None
}
