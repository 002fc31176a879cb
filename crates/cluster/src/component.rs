//! What a component is to the agent: one value with its handle, its loops, and what people and programs see of it.

use std::future::Future;
use std::time::Duration;

use anyhow::Result;
use prometheus_client::registry::Registry;
use serde::Serialize;
use utoipa::openapi::OpenApi;

use crate::runtime::tasks::{BoxedTask, Shutdown, Tasks};

/// The name of the `/ready` warnings of a node that has not caught up with a running member.
pub const LAG_WARNING: &str = "replication_lag";

/// A component that is ready to run. Nothing of it runs before it is added to [`Components`].
pub struct Component<H> {
    /// How later components know it.
    pub handle: H,
    tasks: Vec<(&'static str, BoxedTask)>,
    metrics: Registry,
    shown: Shown,
}

impl<H> Component<H> {
    /// A component that so far does nothing and shows nothing.
    pub fn new(handle: H) -> Self {
        let (metrics, shown) = (Registry::default(), Shown::default());
        Self { handle, tasks: Vec::new(), metrics, shown }
    }

    /// Runs a loop under this name as long as the agent runs. It ends when it is told to, and never before.
    pub fn runs<F, T>(mut self, name: &'static str, run: F) -> Self
    where
        F: FnOnce(Shutdown) -> T + Send + 'static,
        T: Future<Output = Result<()>> + Send + 'static,
    {
        self.tasks.push((name, Box::new(move |stop| Box::pin(run(stop)))));
        self
    }

    /// Has metrics, `synapsedb_<component>_<what>_<unit>`.
    pub fn counts(mut self, metrics: Registry) -> Self {
        self.metrics = metrics;
        self
    }

    /// Serves these routes, which `document` describes, on a port.
    pub fn serves(mut self, port: Port, routes: axum::Router, document: OpenApi) -> Self {
        self.shown.routes.push((port, routes, document));
        self
    }

    /// Tells its status under this name in `GET /status`.
    pub fn tells<S: Serialize>(
        mut self,
        name: &'static str,
        status: impl Fn() -> S + Send + Sync + 'static,
    ) -> Self {
        let status = move || {
            serde_json::to_value(status())
                .unwrap_or_else(|error| serde_json::json!({ "error": error.to_string() }))
        };
        self.shown.status.push((name, Box::new(status)));
        self
    }

    /// The node is not ready while this check has a reason why not.
    pub fn needs(
        mut self,
        name: &'static str,
        reason: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        self.shown.needs.push((name, Box::new(reason)));
        self
    }

    /// The node does its work, but these things are wrong on it: a sentence each.
    pub fn warns(
        mut self,
        name: &'static str,
        warnings: impl Fn() -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        self.shown.warnings.push((name, Box::new(warnings)));
        self
    }

    /// Its handle, its metrics and its loops, without an agent around them: for tests. The future ends as
    /// [`Tasks::run`].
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

/// The components of one process: they run from the moment they are added, and stop together.
pub struct Components {
    tasks: Tasks,
    shown: Shown,
}

impl Components {
    /// None yet; all that are added stop when `stop` is cancelled.
    pub fn new(stop: Shutdown) -> Self {
        Self { tasks: Tasks::new(stop), shown: Shown::default() }
    }

    /// Runs a component and keeps what it shows.
    pub fn add<H>(&mut self, component: Component<H>) -> H {
        let Component { handle, tasks, metrics, shown } = component;
        for (name, run) in tasks {
            self.tasks.spawn(name, run);
        }
        self.shown.extend(shown);
        self.shown.metrics.push(metrics);
        handle
    }

    /// What those added since the last call show.
    pub fn shown(&mut self) -> Shown {
        std::mem::take(&mut self.shown)
    }

    /// Waits until they are told to stop, or one of them ends. See [`Tasks::run`].
    ///
    /// # Errors
    /// The error of the first one that ended by itself.
    pub async fn run(self, grace: Duration) -> Result<()> {
        self.tasks.run(grace).await
    }
}

/// Tells a component's status now.
pub type StatusSource = Box<dyn Fn() -> serde_json::Value + Send + Sync>;
/// Tells why the node is not ready, if it is not.
pub type Need = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Tells what is wrong though the node is ready.
pub type Warnings = Box<dyn Fn() -> Vec<String> + Send + Sync>;

/// What the components show of themselves: all that the API knows of them.
#[derive(Default)]
pub struct Shown {
    /// Routes with their description, each on its port.
    pub routes: Vec<(Port, axum::Router, OpenApi)>,
    /// What `/metrics` shows.
    pub metrics: Vec<Registry>,
    /// What `/ready` asks, in the order in which a person would look.
    pub needs: Vec<(&'static str, Need)>,
    /// What `/ready` tells beside that.
    pub warnings: Vec<(&'static str, Warnings)>,
    /// What `/status` shows.
    pub status: Vec<(&'static str, StatusSource)>,
}

impl Shown {
    /// Adds what another component shows.
    pub fn extend(&mut self, other: Self) {
        let Self { routes, metrics, needs, warnings, status } = other;
        self.routes.extend(routes);
        self.metrics.extend(metrics);
        self.needs.extend(needs);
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
    /// All of them.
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

    /// The port that serves a path, if it is one of a component.
    pub fn of_path(path: &str) -> Option<Self> {
        let first = path.strip_prefix('/')?.split(['/', ';']).next()?;
        Self::ALL.into_iter().find(|port| port.name() == first)
    }
}
