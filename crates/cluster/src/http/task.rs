//! Serves the ports until the agent stops.

use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Config;
use super::access::Caller;
use super::listen::LimitedListener;
use crate::runtime::tasks::Shutdown;
use crate::tls;

/// The bound API.
pub struct Task {
    pub(super) config: Config,
    pub(super) tls: Option<tls::Handle>,
    pub(super) servers: Vec<(TcpListener, axum::Router)>,
}

impl Task {
    /// Serves until `stop`, and then gives running requests `drain_ms` to finish.
    ///
    /// # Errors
    /// A port stopped serving unexpectedly.
    pub async fn run(self, stop: Shutdown) -> anyhow::Result<()> {
        let idle = Duration::from_millis(self.config.idle_timeout_ms.max(1));
        let mut serving = JoinSet::new();
        for (listener, router) in self.servers {
            let listener =
                LimitedListener::new(listener, self.tls.clone(), self.config.connections_max, idle);
            let service = router.into_make_service_with_connect_info::<Caller>();
            let server = axum::serve(listener, service)
                .with_graceful_shutdown(stop.clone().cancelled_owned());
            serving.spawn(async move { server.await });
        }
        tokio::select! {
            () = stop.cancelled() => {}
            ended = serving.join_next() => {
                if !stop.is_cancelled() {
                    anyhow::bail!("http: a port stopped serving: {ended:?}");
                }
            }
        }
        let drained = async { while serving.join_next().await.is_some() {} };
        if timeout(Duration::from_millis(self.config.drain_ms), drained).await.is_err() {
            tracing::debug!("http: canceling requests that did not finish in time");
        }
        Ok(())
    }
}
