//! Checks both sides of a new link, and creates its subscriptions.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_cluster::postgres::settings;
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::quote;

use super::node::{self, Action};
use super::password_file;
use super::pglogical::{self, LinkedTable};
use crate::agent::{Context, UNLOGGED};
use crate::request::LinkOptions;
use crate::sequences;
use crate::tables::{self, enumerate, texts};

/// The timeout for starting the subscriptions. Creating a slot waits for open transactions.
const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn check(context: &Context, options: &LinkOptions) -> Result<String> {
    let (remote, local) = (context.remote().await?, context.local().await?);
    context.refuse_cluster(&remote).await?;
    ensure!(
        texts(&remote, "show is_superuser").await? == ["on"],
        "pglogical needs a superuser on the remote server"
    );
    let missing = pglogical::missing_settings(&remote).await?;
    ensure!(
        missing.is_empty(),
        "the remote server needs pglogical, these settings and a restart: {}",
        missing.join("; ")
    );
    let distributed = texts(&local, "select relation::text from synapsedb.distribution").await?;
    ensure!(
        distributed.is_empty(),
        "a database with distributed tables cannot be linked: {}",
        enumerate(&distributed)
    );
    for member in context.agent.cluster.raft.state().active_nodes().collect::<Vec<_>>() {
        ensure!(
            context.agent.running().contains(&member),
            "node {member} is down; start or remove it first"
        );
        node::call(context, member, &Action::Check).await?;
    }
    let (linked, others) = common_tables(&remote, &local).await?;
    ensure!(
        !linked.is_empty(),
        "no table exists on both sides; copy the database with `synapsedb import` first"
    );
    let keyless: Vec<_> =
        linked.iter().filter(|table| !table.1).map(|table| table.0.clone()).collect();
    ensure!(
        keyless.is_empty() || options.allows_keyless,
        "pglogical replicates only the inserts into tables whose replica identity is not a primary key: {}. Add keys, \
         or specify --allow-keyless",
        enumerate(&keyless)
    );
    if let Some(overlap) = sequence_overlap(options, &remote, &local).await? {
        bail!("{overlap}, or specify --allow-shared-sequences");
    }
    Ok(match &others[..] {
        [] => format!("Linking {} tables.", linked.len()),
        others => format!(
            "Linking {} tables. These exist on only one side: {}.",
            linked.len(),
            enumerate(others)
        ),
    })
}

/// Checks whether sequences overlap. If both sides insert the same key, pglogical replaces one row by the other, which
/// no comparison can detect.
pub(super) async fn sequence_overlap(
    options: &LinkOptions,
    remote: &Client,
    local: &Client,
) -> Result<Option<String>> {
    let closed_fences =
        "select '' from pg_sequences where schemaname ~ '^synapsedb_import_' and last_value = 1";
    if options.allows_shared_sequences || !texts(remote, closed_fences).await?.is_empty() {
        return Ok(None);
    }
    let (there, mut here) = tokio::try_join!(sequences::list(remote), sequences::list(local))?;
    here.retain(|name, sequence| there.get(name).is_some_and(|other| other.overlaps(sequence)));
    Ok((!here.is_empty()).then(|| {
        format!(
            "these sequences can generate the same values on both sides: {}. Restart them on the remote server at a \
             distant value, such as 1000000000",
            enumerate(&Vec::from_iter(here.into_keys()))
        )
    }))
}

/// The tables that exist on both sides, and the others.
async fn common_tables(remote: &Client, local: &Client) -> Result<(Vec<LinkedTable>, Vec<String>)> {
    let mut there: BTreeMap<_, _> =
        tables::list(remote).await?.into_iter().map(|it| (it.name.clone(), it)).collect();
    let (mut linked, mut others) = (Vec::new(), Vec::new());
    for table in tables::list(local).await? {
        match there.remove(&table.name) {
            Some(other) => {
                ensure!(
                    other.columns == table.columns,
                    "table {} has other columns on the remote server",
                    table.name
                );
                linked.push((table.name, table.key.is_some() && other.key.is_some()));
            }
            None => others.push(table.name),
        }
    }
    others.extend(there.into_keys());
    Ok((linked, others))
}

pub(super) async fn subscribe(
    context: &Context,
    options: &LinkOptions,
    step: &Assignment,
) -> Result<String> {
    let (remote, local, link) =
        (remote_session(context).await?, context.unlogged().await?, &context.name);
    step.report(0, 0, "creating the subscriptions");
    for client in [&remote, &local] {
        pglogical::install(client).await?;
    }
    if texts(&local, &format!("select '' from pg_roles where rolname = '{link}'")).await?.is_empty()
    {
        let password = context.request.role_password(&context.agent.key_file)?;
        local
            .batch_execute(&format!("create role {link} login replication password '{password}'"))
            .await?;
    }
    local
        .batch_execute(&format!(
            "grant connect on database {} to {link}",
            quote::ident(&context.local.database)
        ))
        .await?;
    local.batch_execute(&format!("grant usage on schema pglogical to {link}")).await?;
    local
        .batch_execute(&format!("grant execute on all functions in schema pglogical to {link}"))
        .await?;
    context.agent.await_nodes().await;
    let provider = context.request.remote()?;
    pglogical::publish(&remote, link, (link, &provider), &common_tables(&remote, &local).await?.0)
        .await?;
    subscribe_to_nodes(context, options, &remote).await?;
    let provider = password_file::store(&local, link, provider).await?;
    pglogical::subscribe(&local, link, link, &provider)
        .await
        .context("could not subscribe to the remote server")?;
    let started = async {
        while !pglogical::is_replicating(&remote, link).await?
            || !pglogical::is_replicating(&local, link).await?
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(())
    };
    let hint = "the subscriptions did not start. Check the servers' logs, open transactions and max_worker_processes";
    tokio::time::timeout(START_TIMEOUT, started).await.context(hint)??;
    Ok(format!(
        "Link \"{}\" replicates in both directions. Sequences are not replicated.",
        options.name
    ))
}

/// Gives the remote server one subscription for each current member.
pub(super) async fn subscribe_to_nodes(
    context: &Context,
    options: &LinkOptions,
    remote: &Client,
) -> Result<()> {
    let (state, link) = (context.agent.cluster.raft.state(), &context.name);
    let members: BTreeMap<_, _> =
        state.present().map(|(id, it)| (node::name(context, id, it.incarnation), id)).collect();
    let existing = pglogical::subscriptions(remote, link).await?;
    for obsolete in existing.iter().filter(|name| !members.contains_key(*name)) {
        pglogical::unsubscribe(remote, obsolete).await?;
    }
    for (name, &id) in &members {
        if !existing.contains(name) && state.active(id).is_some() {
            node::call(context, id, &Action::Publish(pglogical::published(remote, link).await?))
                .await?;
            let provider = node::login(context, id, options.addresses.get(&id.get()))?;
            let conninfo = password_file::store(remote, link, provider.clone()).await?;
            pglogical::subscribe(remote, link, name, &conninfo).await.with_context(|| {
                format!(
                    "the remote server could not subscribe to node {id} at {} (see --address)",
                    provider.address()
                )
            })?;
        }
    }
    Ok(())
}

pub(super) async fn remote_session(context: &Context) -> Result<Client> {
    Ok(client::connect(&settings::with(context.remote_login().await?, &UNLOGGED)).await?)
}
