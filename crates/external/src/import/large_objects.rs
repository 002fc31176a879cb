//! Copies the large objects, which logical replication does not carry.

use std::process::Stdio;

use anyhow::{Context as _, Result, bail};
use synapsedb_pg::client::Client;

use crate::agent::Context;

/// Replaces the objects that an earlier attempt has copied. Returns their number.
pub(super) async fn copy(context: &Context, remote: &Client, local: &Client) -> Result<usize> {
    let objects: Vec<u32> = remote
        .query_one("select array(select oid from pg_largeobject_metadata)", &[])
        .await?
        .get(0);
    if objects.is_empty() {
        return Ok(0);
    }
    for batch in objects.chunks(500) {
        local
            .query(
                "select lo_unlink(oid) from pg_largeobject_metadata where oid = any ($1)",
                &[&batch],
            )
            .await?;
    }
    let binaries = context.agent.postgres.binaries()?;
    let mut dump = context.remote_login().await?.command(&binaries.program("pg_dump"));
    dump.args(["--data-only", "--blobs", "--exclude-table-data=*.*"]);
    let mut dump = dump.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pipe: Stdio = dump.stdout.take().context("pg_dump has no output")?.try_into()?;
    let mut load = context.local.command(&binaries.program("psql"));
    let loading =
        load.args(["-Xq", "-v", "ON_ERROR_STOP=1", "-o", "/dev/null"]).stdin(pipe).output();
    // Otherwise pg_dump would not notice that psql has exited.
    drop(load);
    let (loaded, dumped) = tokio::try_join!(loading, dump.wait_with_output())?;
    if let Some(failed) = [loaded, dumped].iter().find(|output| !output.status.success()) {
        bail!(
            "could not copy the large objects: {}",
            String::from_utf8_lossy(&failed.stderr).trim()
        );
    }
    Ok(objects.len())
}
