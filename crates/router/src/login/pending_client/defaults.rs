//! Adds the default durability class, commit scope and route to a client's startup parameters.

use synapsedb_pg::sql::statement::OwnSetting;

use super::PendingClient;
use crate::config::{Endpoint, WithoutMajority};
use crate::login::first_packet::StartupPacket;
use crate::login::roles::Role;
use crate::servers::settings::is_local_scope;
use crate::session::startup_settings::{self, StartupSettings};

impl PendingClient {
    /// The router's own settings, with the route of the role or the database. The write endpoint has only one route.
    pub(super) fn own_settings(&self, startup: &StartupPacket, role: &Role) -> StartupSettings {
        let route = role.route.clone().filter(|_| self.endpoint != Endpoint::Write);
        let default = route.map(|route| (OwnSetting::Route, route));
        default.into_iter().chain(startup.settings.iter().cloned()).collect()
    }

    /// The endpoint whose rules route the session at first.
    pub(super) fn policy(&self, startup: &StartupPacket, role: &Role) -> Endpoint {
        if startup.replicates() {
            return self.endpoint;
        }
        let settings = self.own_settings(startup, role);
        let chosen = settings.iter().rfind(|(setting, _)| *setting == OwnSetting::CommitScope);
        let scope = chosen.map(|(_, scope)| scope).or(role.commit_scope.as_ref());
        let is_global = scope.is_some_and(|scope| !is_local_scope(scope));
        let read_route = self.acceptor.worker.config().read_route;
        startup_settings::policy(
            self.endpoint,
            read_route,
            startup_settings::hint(&settings),
            is_global,
        )
    }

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
        let applies = role.map_or(self.endpoint, |role| self.policy(startup, role))
            != Endpoint::Read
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
