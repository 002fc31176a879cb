//! Completes the requests that need other nodes: for their row locks, or for their votes.

use synapsedb_pg::sql::traits::Flags;

use super::{Checkout, Continuation, Session};
use crate::session::commit::scope::Commit;

impl Session {
    /// Has other nodes lock the rows of the request whose ReadyForQuery is the server's next message.
    ///
    /// # Errors
    /// The server connection of a pinned session was lost.
    pub(super) async fn confirm_row_locks(&mut self, mut checkout: Checkout) -> Continuation {
        self.client.retry.forbid();
        self.shards.release_commits();
        match self.shards.row_locks.confirm_request(&self.context, &mut checkout.server).await {
            Ok(()) => Ok(Some(checkout)),
            Err(error) => self.lose(checkout, &error).await,
        }
    }

    /// Commits the transaction that the first message of the input ends.
    ///
    /// # Errors
    /// The server connection of a pinned session was lost.
    pub(super) async fn commit_globally(
        &mut self,
        commit: Commit,
        mut checkout: Checkout,
    ) -> Continuation {
        let (origin, server) = (checkout.server.node(), &mut *checkout.server);
        if self.shards.row_locks.precedes_commit() {
            self.shards.release_commits();
            match self.shards.row_locks.confirm_commit(&self.context, server).await {
                Ok(Some(notices)) => {
                    // The commit is intercepted again, because the locks can require votes.
                    self.downstream().inject(server, &notices);
                    self.commit.scope.message_done();
                    self.client.inbox.set_fresh(true);
                    return Ok(Some(checkout));
                }
                Ok(None) => {}
                Err(error) => return self.lose(checkout, &error).await,
            }
        }
        let (result, responses) =
            self.commit.coordinate(&self.context, &self.shards, commit, server).await;
        let lost = match result {
            Ok(None) => {
                self.downstream().inject(server, &responses.notices);
                self.commit.scope.commit_locally();
                self.client.inbox.set_fresh(true);
                None
            }
            Ok(Some(result)) => {
                let elsewhere = result.as_ref().ok().copied().filter(|node| *node != origin);
                self.shards.row_locks.note_global_end(result.as_ref().err());
                if result.is_ok() {
                    // A function may have written, which the statements do not show.
                    self.settings.add_traits(Flags::WRITES);
                    self.routing.note_write(true);
                    Box::pin(self.completion.publication.complete(&self.context, server)).await;
                } else {
                    self.completion.publication.clear();
                }
                let messages = self.commit.respond(
                    &mut self.client,
                    &mut self.statements,
                    commit,
                    server,
                    responses,
                    result.err(),
                );
                self.downstream().inject(server, &messages);
                elsewhere.map(|node| {
                    self.routing.continue_at(&self.context, node);
                    self.routing.send_token(&mut self.completion.ready, &mut self.client.unsent);
                    format!("node {origin} has failed")
                })
            }
            Err(error) => Some(error.to_string()),
        };
        match lost {
            Some(why) => self.lose(checkout, &why).await,
            None => Ok(Some(checkout)),
        }
    }
}
