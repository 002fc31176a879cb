//! Tries advisory locks for a transaction that can no longer leave its shard owner. A second connection holds them on
//! the primary until the transaction ends, and the transaction fails if that connection is lost.

use std::task::Context;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail};
use synapsedb_core::ids::Epoch;
use synapsedb_pg::quote;
use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::{commits, effects};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::bind::Parameters;
use super::{ShardState, ShardWait};
use crate::config::Endpoint;
use crate::servers::connection::Connection;
use crate::session::context::SessionContext;
use crate::session::routing::Routing;
use crate::session::statements;
use crate::session::upstream::Planner;
use crate::wire::messages::put_message;

const FUNCTIONS: [&str; 2] = ["pg_try_advisory_xact_lock", "pg_try_advisory_xact_lock_shared"];
/// The names that may occur in a key, which is then the same on every server.
const PURE: &str = "hashtext hashtextextended md5 substr left abs cast as \
    bit smallint int integer bigint int2 int4 int8 text varchar";

/// The connection that holds a transaction's locks.
#[derive(Default)]
pub(crate) struct PrimaryLocks {
    holder: Option<(Box<Connection>, Epoch)>,
    /// Completes when the locks of the previous transaction are free.
    release: Option<oneshot::Receiver<()>>,
}

/// The progress of the current message's lock.
#[derive(Default)]
pub(super) enum Attempt {
    #[default]
    None,
    /// The messages for the primary, and the parts of a query that will enclose their result.
    Due(Vec<u8>, [Vec<u8>; 2]),
    /// The query that contains the primary's result.
    Done(Vec<u8>),
    Failed,
}

impl PrimaryLocks {
    /// Whether another session may have obtained the locks.
    pub(crate) fn are_lost(&mut self, cx: &mut Context<'_>, context: &SessionContext) -> bool {
        self.holder.as_mut().is_some_and(|(holder, epoch)| {
            *epoch != context.cluster().state.borrow().epoch
                || holder.io.poll_take(cx, &mut [0]).is_ready()
        })
    }

    pub(crate) fn is_releasing(&self) -> bool {
        self.release.is_some()
    }

    pub(crate) async fn await_release(&mut self) {
        if let Some(release) = self.release.take() {
            _ = release.await;
        }
    }

    /// Starts to release the locks. They are kept until the transaction's commit is visible on the primary, because a
    /// statement that waits for them there continues without a catch-up round.
    pub(super) fn start_release(&mut self, context: &SessionContext) {
        let Some((holder, epoch)) = self.holder.take() else { return };
        let ((done, release), timeout) = (oneshot::channel(), context.worker.farewell());
        self.release = Some(release);
        let is_current = epoch == context.cluster().state.borrow().epoch;
        let service =
            context.cluster().shards.clone().zip(context.database_id()).filter(|_| is_current);
        let config = context.worker.config();
        let (limit, pause) =
            (config.node_wait(Endpoint::Write), Duration::from_millis(config.retry_ms));
        context.worker.servers.events.spawn(async move {
            if let Some((service, database)) = service {
                let (primary, started) = (holder.node(), Instant::now());
                while service.catch_up(database, primary).await.is_err()
                    && started.elapsed() < limit
                {
                    sleep(pause).await;
                }
            }
            holder.io.part(&[b'X', 0, 0, 0, 4], timeout).await;
            drop(done);
        });
    }

    /// Returns the result of the lock request as SQL.
    async fn request(
        &mut self,
        context: &SessionContext,
        routing: &Routing,
        owner: &Connection,
        request: &[u8],
    ) -> Result<&'static str> {
        let (holder, _) = match &mut self.holder {
            Some(holder) => holder,
            vacant => vacant.insert(connect(context, routing).await?),
        };
        for name in ["client_encoding", "standard_conforming_strings"] {
            if let Some(value) =
                owner.reported.get(name).filter(|value| holder.reported.get(name) != Some(value))
            {
                holder.ask(&format!("set {name} = {}", quote::literal(value))).await?;
            }
        }
        let row = holder.request(request).await?.concat();
        Ok(match Vec::from_iter(row.iter().map(Option::as_deref))[..] {
            [Some("t")] => "true",
            [Some("f")] => "false",
            _ => bail!("the result is not a boolean"),
        })
    }
}

impl ShardState {
    /// The query that replaces the current message's, because the primary has run it.
    pub(crate) fn lock_result(&self) -> Option<Vec<u8>> {
        let Attempt::Done(query) = &self.message.lock else { return None };
        Some(query.clone())
    }

    /// Runs the current message's query on the primary. After a failure, the message is refused like any other that
    /// needs the primary.
    pub(crate) async fn try_lock(
        &mut self,
        context: &SessionContext,
        routing: &Routing,
        owner: &Connection,
    ) {
        let Attempt::Due(request, parts) =
            std::mem::replace(&mut self.message.lock, Attempt::Failed)
        else {
            return;
        };
        match self.primary_locks.request(context, routing, owner, &request).await {
            Ok(result) => self.message.lock = Attempt::Done(parts.join(result.as_bytes())),
            Err(error) => {
                tracing::debug!("could not try an advisory lock on the primary: {error:#}");
                // The error has released the earlier locks.
                if let Some((holder, _)) = &mut self.primary_locks.holder {
                    holder.io.cut();
                }
            }
        }
    }
}

impl Planner<'_, '_> {
    /// Makes a Query or Bind wait if it tries to take a lock on an owner other than the primary.
    pub(super) fn lock_wait(&mut self) -> Option<ShardWait> {
        let tag = self.message.tag;
        let (cluster, database) = (self.context.cluster(), &self.context.account.database);
        if !self.settings.effects.current().effects.has(&[Effect::AdvisoryLock])
            || !matches!((tag, &self.shards.message.lock), (b'Q' | b'B', Attempt::None))
            || self.context.route().to != Endpoint::Write
            || !cluster.is_owner(&cluster.state.borrow(), database, self.server.node())
        {
            return None;
        }
        let body = self.message.body()?;
        let parse = if tag == b'Q' { body } else { self.statements.bound_statement(body) };
        let text = statements::text(parse);
        let parts = result_query(text)?;
        let parameters =
            if tag == b'Q' { Parameters::default() } else { Parameters::of(parse, body) };
        let (types, values) = parameters.encode(&Vec::from_iter(1..=parameters.0.len()));
        let mut request = Vec::new();
        put_message(&mut request, b'P', &[b"\0", text, b"\0", &types]);
        put_message(&mut request, b'B', &[b"\0\0", &values]);
        put_message(&mut request, b'E', &[&[0; 5]]);
        put_message(&mut request, b'S', &[]);
        self.shards.message.lock = Attempt::Due(request, parts);
        self.prefer_primary();
        Some(ShardWait::Lock)
    }
}

/// For `SELECT pg_try_advisory_xact_lock(key) [AS name]`, the text before and after a constant in a query with the same
/// column and parameters.
fn result_query(text: &[u8]) -> Option<[Vec<u8>; 2]> {
    let [statement] = Vec::from_iter(commits::texts(text))[..] else { return None };
    let names = effects::names(statement);
    let names =
        Vec::from_iter(names.iter().map(String::as_str).filter(|name| *name != "pg_catalog"));
    let ["select", function, rest @ ..] = &names[..] else { return None };
    let (key, column) = match rest {
        [key @ .., "as", alias] if !statement.ends_with(b")") => (key, alias),
        key => (key, function),
    };
    let is_pure = key.iter().all(|name| PURE.split(' ').any(|pure| pure == *name));
    (FUNCTIONS.contains(function) && is_pure && column.is_ascii()).then(|| {
        let alias = format!(" as {}", quote::ident(column));
        [[b"with unused as (", statement, b"\n) select "].concat(), alias.into_bytes()]
    })
}

async fn connect(context: &SessionContext, routing: &Routing) -> Result<(Box<Connection>, Epoch)> {
    let state = context.cluster().state.borrow().clone();
    let holder =
        routing.connect_dedicated(context, state.primary.context("no primary")?, None).await;
    let mut holder = holder.map_err(|failure| anyhow!(failure.message))?;
    holder
        .ask("begin isolation level read committed; set idle_in_transaction_session_timeout = 0")
        .await?;
    Ok((holder, state.epoch))
}
