//! PostgreSQL's own regression tests through the router, compared with the same tests on a direct connection.
//!
//! A test's output depends on the build of the server, so it is not compared with the files that PostgreSQL ships. The
//! baseline is a direct connection to an identical, fresh node.

use std::path::Path;

use anyhow::{Context as _, Result, bail};

use crate::binary::Binary;
use crate::postgres::programs;
use suite::Printed;

pub mod suite;

/// Creates the database as `pg_regress` would.
const DATABASE: &str = include_str!("regress/database.sql");
/// Server connections of a pool: more than the number of tests that run concurrently in a group.
const POOL_SIZE: i64 = 40;

/// What to run.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The mode of the router's pools; without it the router's default.
    #[arg(long)]
    pub mode: Option<String>,
    /// Which tests.
    #[command(flatten)]
    pub chosen: suite::Chosen,
}

/// Runs the tests both ways and prints which files differ.
///
/// # Errors
/// When the tests cannot be run, or some file differs.
pub async fn run(binary: Binary, options: Options) -> Result<()> {
    let programs = programs(None)?;
    let source = suite::source(&programs, options.chosen.source.as_deref())?;
    let direct = one(&binary, &programs, &source, &options, false).await.context("direct")?;
    let routed = one(&binary, &programs, &source, &options, true).await.context("routed")?;
    let different =
        suite::compare(("direct", &direct), ("routed", &routed), options.chosen.output.as_deref())?;
    println!("{different} of {} files differ from a direct connection", direct.len());
    if different > 0 {
        bail!("the router is seen by {different} of PostgreSQL's own tests");
    }
    Ok(())
}

/// Runs the tests on a fresh node.
async fn one(
    binary: &Binary,
    programs: &Path,
    source: &Path,
    options: &Options,
    routed: bool,
) -> Result<Printed> {
    let cluster = binary.clone().with_default_routing().lay_out(1);
    let node = cluster.node(1);
    node.configure("router.pool_size", POOL_SIZE);
    if let Some(mode) = &options.mode {
        node.configure("router.pool_mode", mode.clone());
    }
    cluster.start().await;
    let mut admin = node.agent_server();
    admin.sql(suite::SUPERUSER).await;
    admin.sql(DATABASE).await;
    admin.database = "regression".to_owned();
    suite::set_up(&admin).await;
    let mut entrance = if routed { cluster.write_endpoint() } else { node.server().clone() };
    entrance.database = admin.database;
    Ok(suite::run(programs, source, &entrance, &options.chosen.tests).await?.printed)
}
