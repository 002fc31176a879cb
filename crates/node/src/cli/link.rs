//! `synapsedb link`: replicates with a pglogical node outside the cluster.

use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use synapsedb_external::api::LinksBody;
use synapsedb_external::request::{LinkOptions, Task};
use synapsedb_external::{LinkBody, REPLICATE};
use synapsedb_ops::layout::Cluster;

use super::output::{self, Options};
use super::{DEGRADED, DataDir, DatabaseSelection, api, external, job, print_line};

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Replicate the tables that both sides have, in both directions
    Add {
        /// Name of the link
        name: String,
        /// Remote database, as postgresql://user@host:port/database; PGPASSWORD can supply the password
        url: String,
        /// Replicate only the inserts into tables without a primary key
        #[arg(long)]
        allow_keyless: bool,
        /// Accept sequences that use the same range on both sides; safe if only one side inserts
        #[arg(long)]
        allow_shared_sequences: bool,
        /// Compare the rows of both sides only with `link verify`
        #[arg(long)]
        no_auto_verify: bool,
        /// Address at which the remote server reaches a node's server; can be repeated
        #[arg(long, value_name = "NODE=HOST:PORT", value_parser = parse_address)]
        address: Vec<(u16, String)>,
        #[command(flatten)]
        target: DatabaseSelection,
    },
    /// List the links and their lag
    Ls(Options),
    /// Compare the rows on both sides
    Verify(Selection),
    /// Drop the subscriptions and slots of a link on both sides
    Remove(Selection),
}

#[derive(clap::Args)]
pub(super) struct Selection {
    /// Name of the link
    name: String,
    #[command(flatten)]
    data: DataDir,
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Add {
            name,
            url,
            allow_keyless,
            allow_shared_sequences,
            no_auto_verify,
            address,
            target,
        } => {
            let cluster = target.data.cluster()?;
            let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            // The message must not repeat a URL that was given in place of the name.
            ensure!(
                (1..=63).contains(&name.len()) && name.bytes().all(is_valid),
                "invalid link name; use up to 63 letters, digits, hyphens and underscores"
            );
            ensure!(
                list(&cluster)?.links.iter().all(|link| link.name != *name),
                "link \"{name}\" already exists"
            );
            address.iter().try_for_each(|(node, _)| cluster.node(*node).map(drop))?;
            let addresses = address.iter().cloned().collect();
            let task = Task::Link(LinkOptions {
                name: name.clone(),
                allows_keyless: *allow_keyless,
                allows_shared_sequences: *allow_shared_sequences,
                verifies_automatically: !no_auto_verify,
                addresses,
            });
            job::narrate(&cluster, &external::start(target, url, task)?, Some(REPLICATE))?;
        }
        Command::Ls(options) => {
            let body = list(&options.data.cluster()?)?;
            options.print(&body, |body| {
                table(&body.links).unwrap_or("There are no links.".to_owned())
            })?;
            if body.links.iter().any(|link| !link.health.problems.is_empty()) {
                return Ok(ExitCode::from(DEGRADED));
            }
        }
        Command::Verify(selection) => {
            let (cluster, id) = selection.find()?;
            let job = external::submit(
                &cluster,
                &format!("/external/{id}/verify"),
                &serde_json::json!({}),
            )?;
            job::narrate(&cluster, &job, None)?;
        }
        Command::Remove(selection) => {
            let (cluster, id) = selection.find()?;
            external::cancel(&cluster, &id)?;
            print_line(format_args!(
                "Link \"{}\" is removed. Both sides keep their rows.",
                selection.name
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// `None` if there are no links.
pub(super) fn table(links: &[LinkBody]) -> Option<String> {
    let size =
        |bytes: Option<u64>| bytes.map_or("-".to_owned(), |bytes| format!("{} kB", bytes >> 10));
    let row = |LinkBody { name, database, remote, node, health, .. }: &LinkBody| {
        let (inbound, outbound) = (size(health.inbound_lag_bytes), size(health.outbound_lag_bytes));
        let normal = if health.inbound_lag_bytes.is_some() { "replicating" } else { "starting" };
        let state = health.problems.first().map_or(normal, String::as_str);
        [name, database, remote, &node.to_string(), &inbound, &outbound, state]
            .map(output::printable)
            .to_vec()
    };
    let header = ["LINK", "DATABASE", "REMOTE", "NODE", "LAG IN", "LAG OUT", "STATE"];
    (!links.is_empty()).then(|| output::table(header, links.iter().map(row).collect()))
}

fn list(cluster: &Cluster) -> Result<LinksBody> {
    Ok(serde_json::from_value(api::get_first(cluster, "/links")?.1)?)
}

impl Selection {
    fn find(&self) -> Result<(Cluster, String)> {
        let cluster = self.data.cluster()?;
        let link = list(&cluster)?.links.into_iter().find(|link| link.name == self.name);
        let link = link.with_context(|| {
            format!("link \"{}\" does not exist; see `synapsedb link ls`", self.name)
        })?;
        Ok((cluster, link.job))
    }
}

fn parse_address(text: &str) -> Result<(u16, String), &'static str> {
    let parsed = text.split_once('=').and_then(|(node, address)| {
        address.rsplit_once(':')?.1.parse::<u16>().ok()?;
        Some((node.trim().parse().ok()?, address.trim().to_owned()))
    });
    parsed.ok_or("the expected form is 1=db1.example.com:5432")
}
