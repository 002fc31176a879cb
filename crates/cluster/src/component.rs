//! The agent's view of a component: a handle, background tasks, and what the component exposes through the HTTP API.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::BoxFuture;
use prometheus_client::registry::Registry;
use serde::Serialize;
use synapsedb_core::stall::Work;
use utoipa::openapi::OpenApi;

use crate::runtime::tasks::{BoxedTask, Shutdown, Tasks};

/// The name of the `/ready` warnings of a node that has not caught up with a running member.
pub const LAG_WARNING: &str = "replication_lag";
/// The name of the `/ready` warnings about rows that unique conflicts have deleted. They do not degrade the cluster.
pub const KEPT_ROWS_WARNING: &str = "kept_rows";

/// A component that is ready to run. Nothing of it runs before it is added to [`Components`].
pub struct Component<H> {
    /// The handle through which later components use this component.
    pub handle: H,
    tasks: Vec<(&'static str, BoxedTask)>,
    metrics: Registry,
    surface: ApiSurface,
}

impl<H> Component<H> {
    /// Creates a component without tasks, metrics or routes.
    pub fn new(handle: H) -> Self {
        let (metrics, surface) = (Registry::default(), ApiSurface::default());
        Self { handle, tasks: Vec::new(), metrics, surface }
    }

    /// Adds a named task that runs as long as the agent. The task must not return before shutdown is requested.
    pub fn with_task<F, T>(mut self, name: &'static str, run: F) -> Self
    where
        F: FnOnce(Shutdown) -> T + Send + 'static,
        T: Future<Output = Result<()>> + Send + 'static,
    {
        self.tasks.push((name, Box::new(move |stop| Box::pin(run(stop)))));
        self
    }

    /// Adds a named task that needs no cleanup: `work` is dropped at shutdown, and must not finish before it.
    pub fn with_loop(
        self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Self {
        self.with_task(name, |stop| async move {
            stop.run_until_cancelled(work).await;
            Ok(())
        })
    }

    /// Sets the metrics, which are named `synapsedb_<component>_<what>_<unit>`.
    pub fn with_metrics(mut self, metrics: Registry) -> Self {
        self.metrics = metrics;
        self
    }

    /// Adds routes on a port, with the OpenAPI document that describes them.
    pub fn with_routes(mut self, port: Port, routes: axum::Router, document: OpenApi) -> Self {
        self.surface.routes.push((port, routes, document));
        self
    }

    /// Serves the requests that name a database.
    pub fn with_database_routes(mut self, routes: DatabaseRoutes) -> Self {
        self.surface.database_routes = Some(routes);
        self
    }

    /// Adds routes that pass requests on to the other routes. All ports except the statistics port serve them.
    pub fn with_gateway(mut self, routes: Gateway) -> Self {
        self.surface.gateway = Some(routes);
        self
    }

    /// Adds a named status to `GET /status`.
    pub fn with_status<S: Serialize>(
        mut self,
        name: &'static str,
        status: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        let status = move || {
            serde_json::to_value(status())
                .unwrap_or_else(|error| serde_json::json!({ "error": error.to_string() }))
        };
        self.surface.status.push((name, Box::new(status)));
        self
    }

    /// Adds a check to `GET /ready`. The node is not ready while the check returns a reason.
    pub fn with_readiness_check(
        mut self,
        name: &'static str,
        reason: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        self.surface.readiness_checks.push((name, Box::new(reason)));
        self
    }

    /// Adds warnings to `GET /ready`, one sentence each. They do not affect readiness.
    pub fn with_warnings(
        mut self,
        name: &'static str,
        warnings: impl Fn() -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        self.surface.warnings.push((name, Arc::new(warnings)));
        self
    }

    /// Returns the handle, metrics and tasks for tests without an agent. The future completes like [`Tasks::run`].
    pub fn alone(self, stop: Shutdown) -> (H, Registry, impl Future<Output = Result<()>> + Send) {
        let mut tasks = Tasks::new(stop);
        let loops = self.tasks;
        let run = async move {
            for (name, run) in loops {
                tasks.spawn(name, run);
            }
            tasks.run(Duration::MAX).await
        };
        (self.handle, self.metrics, run)
    }
}

/// The components of one process. Each component starts when it is added, and all stop together.
pub struct Components {
    tasks: Tasks,
    surface: ApiSurface,
}

impl Components {
    /// Creates an empty set. Components that are added stop when `stop` is cancelled.
    pub fn new(stop: Shutdown) -> Self {
        Self { tasks: Tasks::new(stop), surface: ApiSurface::default() }
    }

    /// Starts a component and collects its API surface.
    pub fn add<H>(&mut self, component: Component<H>) -> H {
        let Component { handle, tasks, metrics, surface } = component;
        for (name, run) in tasks {
            self.tasks.spawn(name, run);
        }
        self.surface.extend(surface);
        self.surface.metrics.push(metrics);
        handle
    }

    /// The warnings of the components that have been added, by name.
    pub fn warning_sources(&self) -> Vec<(&'static str, WarningSource)> {
        self.surface.warnings.clone()
    }

    /// Returns what the components added since the last call expose.
    pub fn take_api_surface(&mut self) -> ApiSurface {
        std::mem::take(&mut self.surface)
    }

    /// Waits until shutdown is requested or a component exits. See [`Tasks::run`].
    ///
    /// # Errors
    /// The error of the first component that exited unexpectedly.
    pub async fn run(self, grace: Duration) -> Result<()> {
        self.tasks.run(grace).await
    }

    /// See [`Tasks::run_observing`].
    ///
    /// # Errors
    /// As for [`Components::run`].
    pub async fn run_observing(self, grace: Duration, observe: impl FnMut() -> Work) -> Result<()> {
        self.tasks.run_observing(grace, observe).await
    }
}

/// Returns the current status of a component.
pub type StatusSource = Box<dyn Fn() -> serde_json::Value + Send + Sync>;
/// Returns why the node is not ready, or `None` if the check passes.
pub type ReadinessCheck = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Returns the problems that do not affect readiness.
pub type WarningSource = Arc<dyn Fn() -> Vec<String> + Send + Sync>;

/// Returns the routes that replace those of the main database in the named database.
pub type DatabaseRoutes =
    Arc<dyn Fn(String) -> BoxFuture<'static, Result<axum::Router>> + Send + Sync>;

/// Receives the routes of all ports, without their access control, and returns further routes.
pub type Gateway = Box<dyn FnOnce(axum::Router) -> axum::Router + Send + Sync>;

/// Everything that the components expose through the HTTP API.
#[derive(Default)]
pub struct ApiSurface {
    /// Routes with their description, each on its port.
    pub routes: Vec<(Port, axum::Router, OpenApi)>,
    /// The registries that `/metrics` exposes.
    pub metrics: Vec<Registry>,
    /// The checks of `/ready`, in the order in which an operator would investigate them.
    pub readiness_checks: Vec<(&'static str, ReadinessCheck)>,
    /// The warnings that `/ready` reports in addition.
    pub warnings: Vec<(&'static str, WarningSource)>,
    /// The sections of `/status`.
    pub status: Vec<(&'static str, StatusSource)>,
    /// The routes of additional databases.
    pub database_routes: Option<DatabaseRoutes>,
    /// The routes of the web console.
    pub gateway: Option<Gateway>,
}

impl ApiSurface {
    /// Adds the API surface of another component.
    pub fn extend(&mut self, other: Self) {
        let Self { routes, metrics, readiness_checks, warnings, status, database_routes, gateway } =
            other;
        self.gateway = gateway.or(self.gateway.take());
        self.database_routes = database_routes.or(self.database_routes.take());
        self.routes.extend(routes);
        self.metrics.extend(metrics);
        self.readiness_checks.extend(readiness_checks);
        self.warnings.extend(warnings);
        self.status.extend(status);
    }
}

/// One of the five ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    /// `/raft/*`
    Raft,
    /// `/gossip/*`
    Gossip,
    /// `/deadlock/*`
    Deadlock,
    /// `/backup/*`
    Backup,
    /// `/stats`
    Stats,
}

impl Port {
    /// All ports.
    pub const ALL: [Self; 5] =
        [Self::Raft, Self::Gossip, Self::Deadlock, Self::Backup, Self::Stats];

    /// The component's name, which is the first segment of its routes and its key in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Self::Raft => "raft",
            Self::Gossip => "gossip",
            Self::Deadlock => "deadlock",
            Self::Backup => "backup",
            Self::Stats => "stats",
        }
    }

    /// The port that serves a path, if the path belongs to a component.
    pub fn of_path(path: &str) -> Option<Self> {
        let first = path.strip_prefix('/')?.split(['/', ';']).next()?;
        Self::ALL.into_iter().find(|port| port.name() == first)
    }
}
