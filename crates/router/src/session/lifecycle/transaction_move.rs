//! Moves a session to the primary, to the owner of a shard, or to a specific node.
//!
//! An open transaction moves too if it can be started again without a visible difference: it is rolled back, and its
//! BEGIN, SET and SAVEPOINT statements are repeated on the other node.

use std::ops::ControlFlow;

use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::commits;
use synapsedb_pg::sql::traits::{Flags, Traits};

use super::{Checkout, Continuation, Phase, Session};
use crate::config::Endpoint;
use crate::metrics::EndedBy;
use crate::route;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::session_entry::{Route, Termination, canceled};
use crate::session::context::SessionContext;
use crate::session::listen;
use crate::session::moves::MoveAction;
use crate::session::moves::history::{Obstacle, READ_ONLY};
use crate::session::shards::ShardWait;
use crate::session::shards::remote::Wait;
use crate::wire::messages::put_message;

impl Session {
    /// Moves the transaction to the owner of a shard or else the primary, unless it cannot be started again there.
    async fn move_to_owner(
        &mut self,
        shard: Option<synapsedb_core::shard::Shard>,
        mut checkout: Checkout,
    ) -> Continuation {
        if checkout.server.status != b'T' || !self.moves.history.is_only_setup() {
            match self.moves.find_obstacle(&self.context, &self.split, &mut checkout.server).await {
                Ok(None) => {}
                Ok(Some(_)) => return Ok(Some(checkout)),
                Err(error) => return self.lose(checkout, &error).await,
            }
        }
        self.routing.reading.shard = self.context.database_id().zip(shard);
        self.routing.leave_home(&self.context, &self.shards);
        let moved = self.move_to(checkout, None).await;
        self.routing.reading.shard = None;
        moved
    }

    /// Moves the transaction to `node` if possible, and lets the waiting request continue. A transaction that was
    /// routed to the primary becomes read-only.
    async fn move_to_node(&mut self, node: NodeId, mut checkout: Checkout) -> Continuation {
        if node == checkout.server.node() {
            return self.resume_on(checkout, None).await;
        }
        match self.moves.find_obstacle(&self.context, &self.split, &mut checkout.server).await {
            Ok(None) => self.move_to(checkout, Some(node)).await,
            Ok(Some(_)) => self.resume_on(checkout, None).await,
            Err(error) => self.lose(checkout, &error).await,
        }
    }

    /// Moves the transaction to another connection on its route if possible, and lets the waiting request continue.
    async fn change_connection(&mut self, mut checkout: Checkout) -> Continuation {
        let status = checkout.server.status;
        if status == b'T' && !self.moves.history.is_only_setup() || self.context.keeps_server() {
            return Ok(Some(self.continue_request(checkout)));
        }
        // A failed transaction moves too, because the request may end it and continue. It has no savepoint.
        let has_failed = status == b'E';
        if has_failed {
            if let Err(error) = checkout.server.ask("rollback").await {
                return self.lose(checkout, &error).await;
            }
            self.shards.end_transaction(&self.context);
        }
        let moved = match self.suspend(checkout).await {
            ControlFlow::Continue(setup) => self.resume(setup).await,
            ControlFlow::Break(result) => result,
        };
        let Some(mut checkout) = moved? else {
            if has_failed {
                self.client.responder.abort();
            }
            return Ok(None);
        };
        let has_portal = self.settings.placeholders.has_portal && status != b'I';
        if let Err(error) = restore_block(&mut checkout.server, has_portal, has_failed).await {
            // The client is in a transaction, regardless of the status that the server has reported.
            checkout.server.status = b'E';
            return self.lose(checkout, &error).await;
        }
        Ok(Some(checkout))
    }

    /// Rolls back the transaction and releases its connection. Returns the statements that start it again, unless the
    /// connection is lost or the session is pinned.
    async fn suspend(
        &mut self,
        mut checkout: Checkout,
    ) -> ControlFlow<Continuation, Option<String>> {
        let setup = match self.moves.suspend(&mut checkout.server).await {
            Ok(setup) => setup,
            Err(error) => return ControlFlow::Break(self.lose(checkout, &error).await),
        };
        if self.needs_no_inspection() {
            self.release(checkout);
        } else if let Some(pinned) =
            self.save_and_release_unless(checkout, SessionContext::is_pinned).await
        {
            self.moves.set_obstacle(self.context.entry.pin.get().map(Obstacle::State));
            return ControlFlow::Break(self.resume_on(pinned, setup).await);
        }
        self.commit.note_settings(setup.as_deref().unwrap_or_default().as_bytes(), Flags::MAY_SET);
        ControlFlow::Continue(setup)
    }

    async fn move_to(&mut self, checkout: Checkout, node: Option<NodeId>) -> Continuation {
        let mut setup = match self.suspend(checkout).await {
            ControlFlow::Continue(setup) => setup,
            ControlFlow::Break(result) => return result,
        };
        if node.is_some() && self.context.route().to == Endpoint::Write {
            self.context.entry.route.set(Route { to: Endpoint::Read, guarded: true });
            self.shards.end_transaction(&self.context);
            setup = setup.map(|setup| setup + READ_ONLY);
        } else if node.is_none() && self.routing.reading.shard.is_none() {
            let why = "advisory locks are taken on the primary";
            self.split.route_to_primary(&self.context, &mut self.client, &mut self.routing, why);
            self.shards.reset_message();
        }
        let only = std::mem::replace(&mut self.routing.reading.only, node);
        let resumed = self.resume(setup).await;
        self.routing.reading.only = only;
        resumed
    }

    /// Checks out a connection for a suspended transaction.
    async fn resume(&mut self, setup: Option<String>) -> Continuation {
        match self.check_out_after_move().await {
            Ok(checkout) => self.resume_on(checkout, setup).await,
            Err(failure) if matches!(self.phase, Phase::Failed) => {
                Err(Termination::telling(EndedBy::Server, &failure))
            }
            Err(failure) => {
                if setup.is_some() {
                    self.client.responder.abort();
                }
                self.moves.responded(true);
                self.shards.end_transaction(&self.context);
                self.client.refuse(failure);
                Ok(None)
            }
        }
    }

    /// Starts the suspended transaction again, if there is one, and lets the waiting request continue.
    async fn resume_on(&mut self, mut checkout: Checkout, setup: Option<String>) -> Continuation {
        let has_moved = self.context.route().to == Endpoint::Write;
        if let Some(setup) = &setup {
            if let Err(error) = checkout.server.ask(setup).await {
                // The client is in a transaction, regardless of the status that the server has reported.
                checkout.server.status = b'E';
                return self.lose(checkout, &error).await;
            }
            for statement in commits::texts(setup.as_bytes()) {
                let traits = Traits::of(statement).flags;
                self.planner(&mut checkout.server).note_text(statement, traits);
            }
        }
        if has_moved && self.routing.reading.shard.is_none() {
            // A function may take a session-level lock.
            self.settings.add_traits(Flags::MAY_HOLD);
        }
        if has_moved || setup.is_some() {
            self.settings.reported.synchronize(&checkout.server, &mut self.client.unsent);
        }
        Ok(Some(self.continue_request(checkout)))
    }

    /// Fails the waiting request, which starts a transaction.
    async fn cancel_request(&mut self, checkout: Checkout) -> Continuation {
        let kept = match self.context.entry.keeps_checkout() {
            true => Some(checkout),
            false => self.save_and_release(checkout).await,
        };
        // The next message must not inherit the placement, the plans or the snapshots of this one.
        self.shards.end_transaction(&self.context);
        self.commit.scope.message_done();
        self.client.refuse(canceled());
        let Some(checkout) = kept else { return Ok(None) };
        if let Err(ended) = std::future::poll_fn(|cx| self.poll_request(cx)).await {
            self.close_checkout(checkout);
            return Err(ended);
        }
        Ok(Some(self.continue_request(checkout)))
    }

    fn continue_request(&mut self, mut checkout: Checkout) -> Checkout {
        if self.context.keeps_server() {
            listen::forward_notifications(
                &self.context,
                &mut self.client.unsent,
                &mut checkout.server,
            );
        }
        self.client.inbox.set_fresh(true);
        checkout
    }

    /// Moves the transaction to the slot node. If none can be recorded now, the primary records itself later.
    async fn move_to_slots(&mut self, checkout: Checkout) -> Continuation {
        let Ok(Some(node)) = route::slots::claim(&self.context.worker.routes).await else {
            return self.resume_on(checkout, None).await;
        };
        let moved = self.move_to_node(node, checkout).await?;
        if moved.is_some() {
            self.client.pacing.pause_after_request();
        }
        Ok(moved)
    }

    /// Waits until the next message can access its shards, and moves the transaction if necessary.
    ///
    /// # Errors
    /// The server connection of a pinned session was lost.
    pub(super) async fn place(&mut self, wait: ShardWait, mut checkout: Checkout) -> Continuation {
        self.client.retry.forbid();
        match wait {
            ShardWait::Remote(Wait::Move(node)) => {
                let moved = match self.context.has_own_backend() && self.backend.stays_on_primary {
                    true => self.resume_on(checkout, None).await,
                    false => self.move_to_node(node, checkout).await,
                };
                self.shards.note_move_attempt();
                return moved;
            }
            ShardWait::Lock => {
                Box::pin(self.shards.try_lock(&self.context, &self.routing, &checkout.server)).await
            }
            ShardWait::Remote(wait) => {
                let has_written = self.commit.marking.may_have_written();
                self.shards.await_remote(&self.context, wait, &checkout.server, has_written).await;
            }
            ShardWait::ShardMove => self.shards.await_shard_move(&self.context).await,
            ShardWait::Move(shard) => {
                let before = checkout.server.node();
                let Some(moved) = self.move_to_owner(shard, checkout).await? else {
                    self.shards.end_transaction(&self.context);
                    return Ok(None);
                };
                checkout = moved;
                if checkout.server.node() != before {
                    self.shards.note_move();
                }
            }
            ShardWait::Owners => {
                if let Err(error) = self.shards.place_on(&self.context, &mut checkout.server).await
                {
                    return self.lose(checkout, &error).await;
                }
            }
        }
        self.client.inbox.set_fresh(true);
        Ok(Some(checkout))
    }

    /// Performs the action that the client's next request waits for.
    ///
    /// # Errors
    /// The server connection of a pinned session was lost.
    pub(super) async fn move_for_request(
        &mut self,
        action: MoveAction,
        mut checkout: Checkout,
    ) -> Continuation {
        // The request has not been sent.
        self.client.retry.forbid();
        match action {
            MoveAction::MoveToSnapshot => {
                return match self.moves.locate_snapshot(&self.context).await {
                    Some(node) => self.move_to_node(node, checkout).await,
                    None => self.resume_on(checkout, None).await,
                };
            }
            MoveAction::ChangeConnection => {
                return Box::pin(self.change_connection(checkout)).await;
            }
            MoveAction::MoveToSlots => return Box::pin(self.move_to_slots(checkout)).await,
            MoveAction::ValidateCatalog => {
                return match self
                    .settings
                    .effects
                    .prepare(&self.context, &mut checkout.server)
                    .await
                {
                    Ok(true) => Ok(Some(self.continue_request(checkout))),
                    Ok(false) => self.cancel_request(checkout).await,
                    Err(error) => self.lose(checkout, &error).await,
                };
            }
            MoveAction::MoveToPrimary => {}
        }
        let server = &mut checkout.server;
        match self.moves.find_obstacle(&self.context, &self.split, server).await {
            Ok(None) => self.move_to(checkout, None).await,
            Ok(obstacle) => {
                self.moves.set_obstacle(obstacle);
                self.resume_on(checkout, None).await
            }
            Err(error) => self.lose(checkout, &error).await,
        }
    }
}

/// Gives a transaction that has moved its completed unnamed portal and its failed state.
async fn restore_block(
    server: &mut Connection,
    has_portal: bool,
    has_failed: bool,
) -> Result<(), QueryError> {
    if has_failed {
        server.ask("begin").await?;
    }
    if has_portal {
        let mut request = Vec::new();
        put_message(&mut request, b'P', &[b"\0set local lock_timeout from current\0", &[0; 2]]);
        put_message(&mut request, b'B', &[&[0; 8]]);
        put_message(&mut request, b'E', &[&[0; 5]]);
        put_message(&mut request, b'S', &[]);
        server.request(&request).await?;
    }
    if has_failed
        && let Err(error @ QueryError::Broken(_)) =
            server.ask("select 'the transaction has failed on another connection'::int").await
    {
        return Err(error);
    }
    Ok(())
}
