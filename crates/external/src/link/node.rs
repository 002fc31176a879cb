//! The work that every node does for a link, at the request of the link's node.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_pg::client::Client;
use synapsedb_pg::{Config, Host};

use super::password_file;
use super::pglogical::{self, LinkedTable};
use crate::agent::{Agent, Context};
use crate::slots;
use crate::tables::texts;

const SERVICE: &str = "link.node";

#[derive(Serialize, Deserialize)]
pub(super) enum Action {
    Check,
    Publish(Vec<LinkedTable>),
    /// Returns the lag of the remote server's subscription to this node.
    Lag,
    /// Waits until the remote server and the running nodes have applied this node's commits.
    Drain,
}

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(SERVICE, async |context, action: Action| act(&context, &action).await);
}

pub(super) async fn call(
    context: &Context,
    node: NodeId,
    action: &Action,
) -> Result<Option<(u64, bool)>> {
    context.call(node, SERVICE, action, act(context, action)).await
}

async fn act(context: &Context, action: &Action) -> Result<Option<(u64, bool)>> {
    let (client, node) = (context.unlogged().await?, context.agent.node());
    match action {
        Action::Check => {
            let missing = pglogical::missing_settings(&client).await?;
            ensure!(
                missing.is_empty(),
                "node {node} needs pglogical. Install it, add these to [postgres.settings] of every agent.toml, and \
                 restart the nodes with `synapsedb update run`: {}",
                missing.join("; ")
            );
        }
        Action::Publish(tables) => {
            pglogical::publish(
                &client,
                &context.name,
                (&own_name(context), &login(context, node, None)?),
                tables,
            )
            .await?;
        }
        Action::Drain => {
            slots::drain(&client, &pglogical::slot(&own_name(context))).await?;
            context.agent.await_nodes().await;
        }
        Action::Lag => return slots::lag(&client, &pglogical::slot(&own_name(context))).await,
    }
    Ok(None)
}

/// The name of a node in pglogical, and of the remote server's subscription to it.
pub(super) fn name(context: &Context, node: NodeId, incarnation: Incarnation) -> String {
    format!("{}_{node}_{incarnation}", context.name)
}

fn own_name(context: &Context) -> String {
    name(context, context.agent.node(), context.agent.cluster.identity.incarnation)
}

/// How the link's role connects to a node's server, by default at the address that the agents use.
pub(super) fn login(context: &Context, node: NodeId, address: Option<&String>) -> Result<Config> {
    let state = context.agent.cluster.raft.state();
    let address = address.or(state.members.get(&node).map(|member| &member.addresses.postgres));
    let (host, port) =
        address.and_then(|address| address.rsplit_once(':')).context("the node has no address")?;
    Ok(Config {
        host: Host::Tcp(host.trim_matches(['[', ']']).to_owned()),
        port: port.parse()?,
        user: context.name.clone(),
        password: Some(context.request.role_password(&context.agent.key_file)?),
        database: context.local.database.clone(),
        ..Config::default()
    })
}

pub(crate) async fn drop_local(context: &Context, client: &Client) -> Result<()> {
    let role = &context.name;
    pglogical::remove(client, role, &own_name(context)).await?;
    password_file::remove(client, role).await?;
    if !texts(client, &format!("select '' from pg_roles where rolname = '{role}'"))
        .await?
        .is_empty()
    {
        // The role is replicated, so one node drops it.
        ensure!(
            context.agent.cluster.raft.state().primary == Some(context.agent.node()),
            "the role still exists"
        );
        client.batch_execute(&format!("drop owned by {role}; drop role {role}")).await?;
    }
    Ok(())
}
