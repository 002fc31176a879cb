//! Adds the default durability class and commit scope to a client's startup parameters.

use super::PendingClient;
use crate::config::{Endpoint, WithoutMajority};
use crate::login::first_packet::StartupPacket;
use crate::login::roles::Role;
use crate::session::startup_settings;

impl PendingClient {
    /// The startup parameters with the defaults that the router determines at login.
    pub(super) fn with_defaults(
        &self,
        startup: &StartupPacket,
        database: &str,
        role: Option<&Role>,
    ) -> Vec<(String, String)> {
        let mut parameters = self.with_endpoint_class(startup, database, role);
        // A commit must not skip its vote because a node lags behind an ALTER ROLE, or a connection predates it.
        if let Some(scope) = role.and_then(|role| role.commit_scope.as_deref()) {
            startup_settings::default_commit_scope(&mut parameters, scope);
        }
        parameters
    }

    /// The startup parameters with the endpoint's default durability class, unless the client, its role or its database
    /// has chosen a class. As a startup parameter, the default is also what RESET returns to.
    fn with_endpoint_class(
        &self,
        startup: &StartupPacket,
        database: &str,
        role: Option<&Role>,
    ) -> Vec<(String, String)> {
        const SETTING: &str = "synchronous_commit";
        let worker = &self.acceptor.worker;
        let (cluster, mut parameters) = (&worker.routes.cluster, startup.parameters.clone());
        let sets = |text: &str| {
            text.to_ascii_lowercase().replace('-', "_").contains("synchronous_commit=")
        };
        let is_chosen = role.is_some_and(|role| sets(&role.defaults))
            || startup.parameter("options").is_some_and(sets)
            || parameters.iter().any(|(name, _)| name.eq_ignore_ascii_case(SETTING));
        let applies = self.endpoint != Endpoint::Read
            && !startup.replicates()
            && worker.config().without_majority == WithoutMajority::Read
            && (cluster.is_main(database)
                || cluster
                    .databases
                    .as_ref()
                    .is_some_and(|databases| !databases.is_local(database)));
        let replication = cluster.replication.as_ref().filter(|_| applies && !is_chosen);
        let level = replication.and_then(|replication| replication.endpoint_synchronous_commit());
        parameters.extend(level.map(|level| (SETTING.to_owned(), level.to_owned())));
        parameters
    }
}
