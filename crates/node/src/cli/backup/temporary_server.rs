//! `synapsedb backup drill` and `backup dump`, which restore a backup into a temporary server.

use anyhow::Result;
use synapsedb_backup::record;
use synapsedb_ops::client::agents::Agents;
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::operations::launch;
use synapsedb_ops::restore::{target, temporary};

use super::{DrillArguments, DumpArguments};
use crate::cli::progress::Progress;
use crate::cli::{job, runtime};

pub(super) fn drill(which: &DrillArguments) -> Result<()> {
    let cluster = which.data.cluster()?;
    let store = AgentConfig::of_host(&cluster)?.backup_store()?;
    let record = runtime()?.block_on(record::pick(&store, which.id.as_deref()))?;
    let launched =
        Progress::during(&format!("Testing a restore of backup {}", record.id), |progress| {
            launch::restore_test(&cluster, record.id, which.database.clone(), progress)
        })?;
    job::complete(&cluster, launched).map(drop)
}

pub(super) fn dump(arguments: &DumpArguments) -> Result<()> {
    let cluster = arguments.data.cluster()?;
    let (config, runtime) = (AgentConfig::of_host(&cluster)?, runtime()?);
    let mut options: Vec<_> =
        arguments.table.iter().map(|table| format!("--table={table}")).collect();
    options.extend(arguments.data_only.then(|| "--data-only".to_owned()));
    Progress::during("Restoring into a temporary server", |progress| {
        Agents::new(&cluster).archive_now();
        let plan = runtime.block_on(target::select(config.backup_store()?, &arguments.what))?;
        runtime.block_on(temporary::dump(
            &plan,
            &config,
            arguments.database.as_deref(),
            &options,
            progress,
        ))
    })
}
