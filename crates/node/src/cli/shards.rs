//! `synapsedb shards`: lists, moves and rebalances shards, and suggests shard keys.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use serde_json::{Value, from_value, json};
use synapsedb_core::job::State;
use synapsedb_sharding::api::{
    DistributionJobBody, MovedShardsBody, ShardKeysBody, ShardOwnerBody, ShardsBody,
};

use super::job;
use super::output::DatabaseOptions;
use super::{FAILURE, api, output};

/// The commands of `shards`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the distributed tables, and each node's shards, rows and write rate
    Ls(DatabaseOptions),
    /// Move shards to another node
    Move {
        #[command(flatten)]
        options: DatabaseOptions,
        /// The shards, from 0 to 63
        #[arg(required = true, value_delimiter = ',')]
        shards: Vec<u16>,
        /// Their next owner
        #[arg(long)]
        to: u16,
    },
    /// Spread the shards evenly over the nodes that are in service
    Rebalance(DatabaseOptions),
    /// Suggest shard keys, and explain what would need two-phase commit
    Suggest {
        #[command(flatten)]
        options: DatabaseOptions,
        /// Distribute the tables as suggested
        #[arg(long)]
        apply: bool,
    },
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Ls(options) => options.print(
            &from_value(api::get_first(&options.data.cluster()?, "/shards")?.1)?,
            describe,
        )?,
        Command::Move { options, shards, to } => {
            move_shards(options, "/shards/move", &json!({ "shards": shards, "to": to }))?
        }
        Command::Rebalance(options) => move_shards(options, "/shards/rebalance", &json!({}))?,
        Command::Suggest { options, apply } => {
            let cluster = options.data.cluster()?;
            let keys: ShardKeysBody = from_value(api::get_first(&cluster, "/shards/suggest")?.1)?;
            if !apply || keys.tables.is_empty() {
                return options.print(&keys, describe_keys).map(|()| ExitCode::SUCCESS);
            }
            let request = json!({ "tables": keys.tables });
            let DistributionJobBody { id } =
                from_value(api::post_to_any(&cluster, "/shards/distribute", &request)?)?;
            let job = job::follow(&cluster, &id)?;
            options
                .print(&job, |job| format!("{}\n{}", describe_keys(&keys), job::describe(job)))?;
            if job.state != State::Succeeded {
                return Ok(ExitCode::from(FAILURE));
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn move_shards(options: &DatabaseOptions, path: &str, request: &Value) -> Result<()> {
    let body = from_value(api::post_to_any(&options.data.cluster()?, path, request)?)?;
    options.print(&body, |MovedShardsBody { moved, pause_ms }| match moved {
        0 => "No shard had to move.".to_owned(),
        _ => format!("Moved {moved} shard(s). Transactions waited at most {pause_ms} ms."),
    })
}

fn describe(ShardsBody { tables, nodes }: &ShardsBody) -> String {
    if tables.is_empty() {
        return "No table is distributed. `synapsedb shards suggest` proposes keys, and --database selects another \
                database.".to_owned();
    }
    let header = ["NODE", "COUNT", "SHARDS", "ROWS", "WRITES/S", "STORED"];
    format!(
        "{}\n{}",
        key_table(tables),
        output::table(header, nodes.iter().map(owner_row).collect())
    )
}

fn owner_row(owner: &ShardOwnerBody) -> Vec<String> {
    let ranges = owner.shards.chunk_by(|one, next| one + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    vec![
        format!("{}{}", owner.node, if owner.primary { " (primary)" } else { "" }),
        owner.shards.len().to_string(),
        ranges.collect::<Vec<_>>().join(","),
        owner.rows.map_or("-".to_owned(), |rows| rows.to_string()),
        owner.writes_per_second.map_or("-".to_owned(), |rate| format!("{rate:.0}")),
        owner.stored.len().to_string(),
    ]
}

fn describe_keys(ShardKeysBody { tables, notes }: &ShardKeysBody) -> String {
    if tables.is_empty() {
        return "No table has a suitable key and either related tables or at least 1 MiB of rows."
            .to_owned();
    }
    notes.iter().fold(key_table(tables), |text, note| format!("{text}\nNote: {note}."))
}

fn key_table(tables: &BTreeMap<String, String>) -> String {
    let rows = tables.iter().map(|(table, key)| vec![table.clone(), key.clone()]).collect();
    output::table(["TABLE", "KEY"], rows)
}
