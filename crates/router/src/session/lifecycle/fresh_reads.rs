//! Holds a read on a replica until it can see every acknowledged commit, or sends it to the primary.

use std::time::Duration;

use super::{Checkout, Continuation, Session};
use crate::config::Endpoint;
use crate::route::freshness::Freshness;
use crate::servers::connection::Connection;
use crate::wire::messages::{Failure, put_warning};

/// A read that can still go to the primary waits this long for its replica, which covers a round trip between regions.
const LAG_MAX: Duration = Duration::from_millis(250);

impl Session {
    /// Checks the node of a transaction that is about to begin, and replaces it with the primary if it lags.
    ///
    /// # Errors
    /// The primary is not available.
    pub(super) async fn refresh(&mut self, checkout: Checkout) -> Result<Checkout, Failure> {
        if self.is_fresh_within(&checkout.server, LAG_MAX).await {
            return Ok(checkout);
        }
        self.release(checkout);
        // The primary has every commit that the session can have seen, and the replica may not respond.
        self.routing.reading.home = None;
        let Self { context, client, routing, split, .. } = self;
        split.route_to_primary(context, client, routing, "the replica has not caught up in time");
        Box::pin(self.check_out_routed()).await
    }

    /// Checks the node before a later request of a read-only transaction, which fails if the node lags.
    ///
    /// # Errors
    /// The session must end.
    pub(super) async fn refresh_in_block(&mut self, checkout: Checkout) -> Continuation {
        self.routing.must_refresh = false;
        let lag_max = self.context.worker.config().node_wait(Endpoint::Read);
        if self.is_fresh_within(&checkout.server, lag_max).await {
            self.client.inbox.set_fresh(true);
            return Ok(Some(checkout));
        }
        self.client.retry.forbid();
        self.lose(checkout, &"the node has not applied the latest commits in time").await
    }

    /// Whether the current request may run on this connection. Without a primary it may, and the client is warned.
    async fn is_fresh_within(&mut self, server: &Connection, lag_max: Duration) -> bool {
        let (routes, database) = (&self.context.worker.routes, &self.context.account.database);
        let freshness = routes.await_fresh(database, (server.node(), server.opened), lag_max).await;
        if freshness == Freshness::Unknown {
            put_warning(
                &mut self.client.unsent,
                "this read may miss recent commits",
                "No primary is available, so the statement runs at consistency level \"session\".",
                "`synapsedb status` shows the state of the nodes.",
            );
        }
        freshness != Freshness::Lagging
    }
}
