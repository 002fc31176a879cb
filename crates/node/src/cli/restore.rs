//! `synapsedb restore`: restores the nodes on this host to a backup or a point in time.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use futures_util::future::try_join_all;
use synapsedb_backup::Config as StoreConfig;
use synapsedb_backup::points;
use synapsedb_backup::record::{self, Record, seconds};
use synapsedb_backup::store::Store;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::postgres::{Mode, copy};
use synapsedb_cluster::raft;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::layout::{self, Cluster};
use synapsedb_ops::restore::multi_host::Restore;
use synapsedb_ops::restore::{Plan, RestoredNode, Target, next_incarnation};
use synapsedb_replication::seed::SourceNode;
use time::OffsetDateTime;
use time::format_description::well_known::{Iso8601, Rfc3339};

use super::backup::{pick, size, store};
use super::node::load;
use super::progress::Progress;
use super::{api, conflicts, down, init, output, print_line, sample, status, up};

/// Is there while the nodes get their new data: then no agent may be started on what there is.
pub(super) const MARKER: &str = "restore.unfinished";

/// The arguments of `restore`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Recovery target: a backup, a restore point, a point in time (2025-05-17T08:00:00Z, or 10m for ten minutes ago),
    /// or `latest` for the end of the archive
    what: String,
    #[command(flatten)]
    options: init::LayoutArguments,
    /// Restore into a new cluster from this store: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "STORE")]
    from: Option<String>,
    /// With --from: the key file for encrypted backups
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
    /// Show what would be done and check that the backup and WAL exist, without changing anything
    #[arg(long)]
    plan: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

/// Refuses to start agents on the data of a restore that was interrupted.
pub(super) fn refuse_unfinished(cluster: &Cluster) -> Result<()> {
    let Ok(id) = std::fs::read_to_string(cluster.data.join(MARKER)) else { return Ok(()) };
    bail!(
        "a restore of the cluster in {} was interrupted while replacing the data of its nodes; run it again: synapsedb \
         restore {id}",
        cluster.data.display()
    )
}

/// Writes the data directory of one server; see `backup extract`.
pub(super) async fn extract(
    store: Store,
    record: Record,
    dir: &Path,
    on_progress: impl FnMut(usize, usize),
) -> Result<()> {
    let plan = Plan::new(store, record, Target::Backup).await?;
    plan.fetch(None, dir, on_progress).await?;
    std::fs::write(dir.join("recovery.signal"), "")?;
    let text: String =
        plan.settings().iter().map(|(name, value)| format!("{name} = '{value}'\n")).collect();
    // Instead of what the agent has set for itself.
    std::fs::write(dir.join("postgresql.auto.conf"), text)?;
    Ok(())
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let data = arguments.options.data.path()?;
    let mut known = layout::find(&data)?;
    let runtime = super::runtime()?;
    if let Some(known) = &mut known {
        archive_now(known);
        // Whether there are nodes on other machines decides what is done.
        learn_members(known);
    }
    let (plan, begun) = runtime.block_on(find(arguments, known.as_ref()))?;
    print_line(describe(&plan, known.as_ref()));
    if begun.is_some() {
        print_line(
            "Another host has started this restore; this host uses the same recovery target.",
        );
    }
    if arguments.plan {
        print_line("The backup and the required WAL are available. Nothing was changed.");
        return Ok(ExitCode::SUCCESS);
    }
    let was_running = match &known {
        None => {
            refuse_new_hosts(&arguments.options)?;
            true
        }
        Some(known) => {
            refuse_attached(known)?;
            if begun.is_none() {
                refuse_running_elsewhere(known)?;
            }
            if !arguments.yes {
                let data = data.display();
                output::confirm(&format!("Discard the current data of all nodes in {data}?"))?;
            }
            down::stop(known)?
        }
    };
    let (mut cluster, made) = arguments.options.find_or_create()?;
    if made {
        sample::leave_out(&cluster)?;
    }
    if learn_members(&mut cluster) {
        // The log goes with the old data; a restore that is interrupted needs this again.
        let _ = layout::save(&cluster);
    }
    let order = begun.unwrap_or_else(|| Restore::new(&plan, &arguments.what));
    cluster.restored = Some(order.id);
    let mut progress = Progress::start("Fetching the backup");
    let restored = runtime.block_on(restore(&cluster, &plan, &order, &mut progress));
    progress.clear();
    for sequence in restored? {
        print_line(format_args!(
            "Sequence {sequence} has too few values to assign a range to each node; nextval() might return duplicates."
        ));
    }
    if one_of_several(&cluster).is_some() {
        let left = runtime.block_on(missing(&cluster, &plan.store, &order))?;
        print_line(on_other_machines(&plan, &arguments.what, &left));
        return Ok(ExitCode::SUCCESS);
    }
    print_line(format_args!("All nodes have been restored to {}.", target_time(&plan)));
    if was_running {
        return start_again(&cluster);
    }
    print_line("`synapsedb up` starts the cluster.");
    Ok(ExitCode::SUCCESS)
}

/// What leads to what is asked for, and the restore that another machine has begun by asking for the same.
async fn find(arguments: &Arguments, known: Option<&Cluster>) -> Result<(Plan, Option<Restore>)> {
    let store = match (&arguments.from, known) {
        (Some(from), _) => {
            let config = StoreConfig::at(from, arguments.key_file.as_deref());
            of_any_cluster(&Store::open(&config)?, &arguments.what).await?
        }
        (None, Some(known)) => store(known)?,
        (None, None) => bail!(
            "there is no cluster in {}; to create one from a backup, specify the backup store with --from",
            arguments.options.data.path()?.display()
        ),
    };
    if let Some(here) = known.and_then(one_of_several)
        && let Some(begun) = Restore::begun(&store, &arguments.what, here).await?
    {
        return Ok((begun.plan(store).await?, Some(begun)));
    }
    Ok((plan(store, &arguments.what).await?, None))
}

fn start_again(cluster: &Cluster) -> Result<ExitCode> {
    let code = up::again(cluster)?;
    let node = cluster.nodes.first().context("the cluster has no nodes")?;
    print_line(match api::post(node, "/backup/create", &serde_json::json!({})) {
        Ok(_) => {
            "A new backup is in progress. Point-in-time recovery is possible from the end of that backup."
                .to_owned()
        }
        Err(error) => format!("Could not start a backup of the restored cluster: {error:#}"),
    });
    Ok(code)
}

/// Which nodes have joined or left on other machines is in the log of the agents, which can be read while they do not
/// run. Whether it was news.
fn learn_members(cluster: &mut Cluster) -> bool {
    let here = cluster.here().first().map(|node| node.id);
    let known = here.and_then(|node| {
        let config = load(&cluster.node_dir(node).join("agent.toml")).ok()?;
        raft::last_state(&config.raft.dir, &layout::identity(cluster, node).ok()?)
    });
    known.is_some_and(|state| cluster.learn(&state))
}

/// The node of this machine, if there are others on other machines.
fn one_of_several(cluster: &Cluster) -> Option<NodeId> {
    let here = cluster.here();
    here.first().filter(|_| here.len() < cluster.nodes.len()).map(|node| node.id)
}

/// The nodes that are still to be restored, with their machines.
async fn missing(cluster: &Cluster, store: &Store, order: &Restore) -> Result<Vec<String>> {
    let mut missing = Vec::new();
    for node in &cluster.nodes {
        if !order.has(store, node.id).await? {
            missing.push(format!("node {} on {}", node.id, node.host_name()));
        }
    }
    Ok(missing)
}

fn on_other_machines(plan: &Plan, what: &str, left: &[String]) -> String {
    let next = match left {
        [] => "All nodes have been restored. Start each with `synapsedb up`.".to_owned(),
        left => format!(
            "Run `synapsedb restore {}` for {} too, on the node's host. Then start each node with `synapsedb up`.",
            what.trim(),
            left.join(" and ")
        ),
    };
    format!("The node on this host has been restored to {}.\n{next}", target_time(plan))
}

/// What nodes commit that still run would be lost, and nobody would be told.
fn refuse_running_elsewhere(cluster: &Cluster) -> Result<()> {
    let here: Vec<_> = cluster.here().iter().map(|node| node.id).collect();
    let elsewhere = cluster.nodes.iter().filter(|node| !here.contains(&node.id));
    let running: Vec<_> = elsewhere
        .filter(|node| status::runs(node))
        .map(|node| format!("node {} on {}", node.id, node.host_name()))
        .collect();
    if !running.is_empty() {
        bail!(
            "all nodes must be stopped first, but these are running: {}. Nothing was changed. Run `synapsedb down` on \
             their hosts",
            running.join(", ")
        );
    }
    Ok(())
}

fn refuse_new_hosts(options: &init::LayoutArguments) -> Result<()> {
    if options.hosts.len() > 1 {
        bail!(
            "cannot restore into a new cluster on several hosts. Nothing was created. Specify one --host, then join \
             the other hosts (synapsedb node token)"
        );
    }
    Ok(())
}

fn refuse_attached(cluster: &Cluster) -> Result<()> {
    for node in cluster.here() {
        if load(&cluster.node_dir(node.id).join("agent.toml"))?.postgres.mode == Mode::Attached {
            bail!(
                "cannot restore node {}: restoring an externally managed server is not supported. Nothing was changed. \
                 Restore the backup into a new cluster: synapsedb restore ID --from STORE --data DIR",
                node.id
            );
        }
    }
    Ok(())
}

/// The backups of the cluster that has this one; of the only cluster, if it is a moment.
async fn of_any_cluster(store: &Store, id: &str) -> Result<Store> {
    let clusters = store.folders("").await?;
    for cluster in &clusters {
        let below = store.below(cluster);
        if record::find(&below, id).await.is_ok_and(|found| found.is_some()) {
            return Ok(below);
        }
    }
    match &clusters[..] {
        [only] => Ok(store.below(only)),
        [] => bail!("there is no backup in {}", store.name()),
        _ => bail!(
            "{} contains backups of {} clusters, but no backup named {id}",
            store.name(),
            clusters.len()
        ),
    }
}

/// What leads to `what`, in the store of a cluster.
pub(super) async fn plan_in(cluster: &Cluster, what: &str) -> Result<Plan> {
    archive_now(cluster);
    plan(store(cluster)?, what).await
}

/// The last seconds wait for the archive. Whether somebody answers is of no matter here.
fn archive_now(cluster: &Cluster) {
    for node in &cluster.nodes {
        let _ = api::post(node, "/backup/archive", &serde_json::json!({}));
    }
}

async fn plan(store: Store, what: &str) -> Result<Plan> {
    let what = what.trim();
    if what.eq_ignore_ascii_case("latest") {
        let record = pick(&store, None).await?;
        return Plan::new(store, record, Target::Latest).await;
    }
    if let Some(record) = record::find(&store, what).await? {
        return Plan::new(store, record, Target::Backup).await;
    }
    if let Some(point) = points::find(&store, what).await? {
        let of_its_life = |backup: &Record| {
            (backup.node, backup.incarnation) == (point.node, point.incarnation)
                && backup.point_lsn <= point.lsn
        };
        let record = record::all(&store).await?.into_iter().find(of_its_life);
        let record = record.with_context(|| {
            format!(
                "no backup from before restore point {what} remains; choose another recovery target"
            )
        })?;
        return Plan::new(store, record, Target::Point(point)).await;
    }
    let at = parse_time(what).with_context(|| {
        format!(
            "invalid recovery target \"{what}\": not a backup or restore point in {}, and not a timestamp such as \
             2025-05-17T08:00:00Z; `synapsedb backup ls` lists the backups",
            store.name()
        )
    })?;
    let all = record::all(&store).await?;
    let before = all.into_iter().find(|backup| backup.point_at <= at);
    let record = before.with_context(|| {
        format!("no backup in {} was completed before {}", store.name(), seconds(at))
    })?;
    Plan::new(store, record, Target::Time(at)).await
}

/// Parses an interval or an ISO 8601 timestamp, with optional spaces. The default time zone is UTC.
fn parse_time(text: &str) -> Option<OffsetDateTime> {
    let text = conflicts::instant(text.trim(), std::time::SystemTime::now()).ok()?;
    let (date, time) = text.split_once(['T', 't', ' '])?;
    let time = time.split_whitespace().collect::<String>().to_uppercase().replace("UTC", "Z");
    // ISO 8601 would read `10.30` as 10.3 hours, so only seconds may have a fraction.
    if time.find('.').is_some_and(|position| position != "00:00:00".len()) {
        return None;
    }
    // RFC 3339 comes first because its fractions are parsed without rounding.
    let parse = |text: String| {
        OffsetDateTime::parse(&text, &Rfc3339)
            .or_else(|_| OffsetDateTime::parse(&text, &Iso8601::PARSING))
    };
    parse(format!("{date}T{time}")).or_else(|_| parse(format!("{date}T{time}Z"))).ok()
}

/// Formats the point in time that a plan recovers to.
fn target_time(plan: &Plan) -> String {
    match &plan.target {
        Target::Backup => seconds(plan.record.point_at),
        Target::Point(point) => seconds(point.at),
        Target::Time(at) => seconds(*at),
        Target::Latest | Target::Before(_) => {
            seconds(plan.pieces.last().map_or(plan.record.point_at, |piece| piece.archived_at))
        }
    }
}

fn describe(plan: &Plan, known: Option<&Cluster>) -> String {
    // Those of one machine share its disk.
    let nodes = known.map_or(1, |known| known.here().len().max(1)) as u64;
    let lost = match known {
        Some(_) => format!("Transactions committed after {} will be lost.\n", target_time(plan)),
        None => String::new(),
    };
    format!(
        "Backup {} of node {} and {} archived WAL files recover to {}.\n{lost}Each node reads {} and needs {} of \
         additional disk space.\nThe restore takes roughly {}, based on the duration of the backup.",
        plan.record.id,
        plan.record.node,
        plan.pieces.len(),
        target_time(plan),
        size(plan.stored_bytes()),
        size(plan.bytes()),
        indicatif::HumanDuration(std::time::Duration::from_secs(plan.seconds() * nodes))
    )
}

/// Gives all nodes of this machine their new data; answers the sequences without numbers for all.
async fn restore(
    cluster: &Cluster,
    plan: &Plan,
    order: &Restore,
    progress: &mut Progress,
) -> Result<Vec<String>> {
    let is_spread = one_of_several(cluster).is_some();
    if is_spread {
        order.write(&plan.store).await?;
    }
    let mut locks = Vec::new();
    let mut nodes = Vec::new();
    for node in cluster.here() {
        let dir = cluster.node_dir(node.id);
        // Nobody starts an agent meanwhile.
        locks.push(PidFile::acquire(&dir.join("agent.pid"))?);
        let config = load(&dir.join("agent.toml"))?;
        let known = layout::identity(cluster, node.id);
        let known = known.unwrap_or_else(|_| Identity {
            incarnation: Incarnation(0),
            ..node.first_identity(cluster)
        });
        nodes.push((config, next_incarnation(&plan.record, &known, order.id)?));
    }
    let servers: Vec<_> = nodes.iter().map(|(config, _)| config.postgres.clone()).collect();
    let staged = stage(plan, nodes, progress).await;
    // The incomplete copies may have filled the disks that the nodes need to start again.
    let (nodes, mut short) = staged.inspect_err(|_| servers.iter().for_each(copy::clear))?;
    let marker = cluster.data.join(MARKER);
    synapsedb_cluster::os::files::write_atomic(&marker, order.asked().as_bytes(), 0o644)?;
    for node in &nodes {
        node.install()?;
        // Nodes may have joined or left since the file was written, and nobody else tells the new Raft of them.
        layout::write_members(cluster, node.identity().node)?;
        layout::write_identity(cluster, node.identity())?;
        if is_spread {
            order.note(&plan.store, node.identity().node).await?;
        }
    }
    layout::save(cluster)?;
    std::fs::remove_file(&marker)
        .with_context(|| format!("could not remove {}", marker.display()))?;
    short.sort();
    short.dedup();
    Ok(short)
}

/// Creates the restored data of each node next to its current data. Also returns the sequences that are too short.
async fn stage(
    plan: &Plan,
    nodes: Vec<(AgentConfig, Identity)>,
    progress: &mut Progress,
) -> Result<(Vec<RestoredNode>, Vec<String>)> {
    let (done, all) = (std::cell::Cell::new(0), nodes.len() * plan.parts());
    let progress = std::cell::RefCell::new(progress);
    let fetched = nodes.into_iter().map(|(config, identity)| {
        RestoredNode::fetch(plan, config, identity, |_, _| {
            done.set(done.get() + 1);
            let share = done.get() * 10 / all.max(1) * 10;
            progress.borrow_mut().set_message(&match share {
                100 => "Replaying the WAL".to_owned(),
                share => format!("Fetching the backup: {share} %"),
            });
        })
    });
    let nodes = try_join_all(fetched).await?;
    progress.borrow_mut().set_message("Initializing the restored nodes");
    let used = nodes.iter().map(|node| node.used).max().unwrap_or_default();
    let copied = SourceNode { node: plan.record.node, incarnation: plan.record.incarnation };
    let short = try_join_all(nodes.iter().map(|node| node.begin(copied, used))).await?.concat();
    Ok((nodes, short))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn recovery_target_accepts_common_timestamp_formats() {
        let expected = OffsetDateTime::parse("2026-01-02T08:05:00Z", &Rfc3339).unwrap();
        for text in [
            "2026-01-02T08:05:00Z",
            "2026-01-02t08:05:00z",
            " 2026-01-02 08:05 ",
            "2026-01-02 08:05:00.000",
            "2026-01-02 09:05+01:00",
            "2026-01-02 03:05:00-05:00",
            "2026-01-02 09:05:00+01",
            "2026-01-02 08:05:00 +0000",
            "2026-01-02 08:05:00.000 UTC",
        ] {
            assert_eq!(parse_time(text), Some(expected), "{text}");
        }
        for text in ["", "yesterday", "2026-01-02", "2026-13-02 08:05", "2026-01-02 08.05", "08:05"]
        {
            assert_eq!(parse_time(text), None, "{text}");
        }
        let ago = OffsetDateTime::now_utc() - parse_time("10m").unwrap();
        assert_eq!(ago.whole_minutes(), 10);
    }
}
