//! `synapsedb restore`: the cluster of this machine as it was.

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
use synapsedb_cluster::postgres::Mode;
use synapsedb_cluster::raft;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_ops::layout::{self, Cluster};
use synapsedb_ops::restore::machines::Restore;
use synapsedb_ops::restore::{NewData, Plan, Target, next_life};
use synapsedb_replication::seed::Copied;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::backup::{pick, size, store};
use super::node::load;
use super::progress::Progress;
use super::{ask, conflicts, down, init, sample, say, status, up};

/// Is there while the nodes get their new data: then no agent may be started on what there is.
pub(super) const MARKER: &str = "restore.unfinished";

/// The arguments of `restore`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Recovery target: a backup, a restore point, a point in time (2025-05-17T08:00:00Z, or 10m for ten minutes ago),
    /// or `latest` for the end of the archive
    what: String,
    #[command(flatten)]
    shape: init::Shape,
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
        "a restore of the cluster in {} was interrupted while its nodes got their new data; run it again: synapsedb \
         restore {id}",
        cluster.data.display()
    )
}

/// Writes the data directory of one server; see `backup extract`.
pub(super) async fn extract(
    store: Store,
    record: Record,
    dir: &Path,
    tell: impl FnMut(usize, usize),
) -> Result<()> {
    let plan = Plan::new(store, record, Target::Backup).await?;
    plan.fetch(None, dir, tell).await?;
    std::fs::write(dir.join("recovery.signal"), "")?;
    let text: String =
        plan.settings().iter().map(|(name, value)| format!("{name} = '{value}'\n")).collect();
    // Instead of what the agent has set for itself.
    std::fs::write(dir.join("postgresql.auto.conf"), text)?;
    Ok(())
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let data = arguments.shape.data.path()?;
    let mut known = layout::find(&data)?;
    let runtime = super::runtime()?;
    if let Some(known) = &mut known {
        archive_now(known);
        // Whether there are nodes on other machines decides what is done.
        learn_members(known);
    }
    let (plan, begun) = runtime.block_on(find(arguments, known.as_ref()))?;
    say(describe(&plan, known.as_ref()));
    if begun.is_some() {
        say("Another machine has begun this restore; this one follows.");
    }
    if arguments.plan {
        say("Everything for it is there. Nothing was changed.");
        return Ok(ExitCode::SUCCESS);
    }
    let was_running = match &known {
        None => {
            refuse_new_hosts(&arguments.shape)?;
            true
        }
        Some(known) => {
            refuse_attached(known)?;
            if begun.is_none() {
                refuse_running_elsewhere(known)?;
            }
            if !arguments.yes {
                let data = data.display();
                ask::confirm(&format!("Throw away the present data of all nodes in {data}?"))?;
            }
            down::stop(known)?
        }
    };
    let (mut cluster, made) = arguments.shape.find_or_make()?;
    if made {
        sample::leave_out(&cluster)?;
    }
    if learn_members(&mut cluster) {
        // The log goes with the old data; a restore that is interrupted needs this again.
        let _ = layout::keep(&cluster);
    }
    let order = begun.unwrap_or_else(|| Restore::new(&plan, &arguments.what));
    cluster.restored = Some(order.id);
    let mut progress = Progress::start("Fetching the backup");
    let restored = runtime.block_on(restore(&cluster, &plan, &order, &mut progress));
    progress.clear();
    for sequence in restored? {
        say(format_args!(
            "The sequence {sequence} is too short for a share of every node: its values may come again"
        ));
    }
    if one_of_several(&cluster).is_some() {
        let left = runtime.block_on(missing(&cluster, &plan.store, &order))?;
        say(on_other_machines(&plan, &arguments.what, &left));
        return Ok(ExitCode::SUCCESS);
    }
    say(format_args!("All nodes have the rows of {}.", moment(&plan)));
    if was_running {
        return start_again(&cluster);
    }
    say("`synapsedb up` starts the cluster.");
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
            "there is no cluster in {}; to make one of a backup, say with --from where its store is",
            arguments.shape.data.path()?.display()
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
    say(match ask::post(node, "/backup/create", &serde_json::json!({})) {
        Ok(_) => "Another backup is being made: the cluster can be returned to any moment from its end on.".to_owned(),
        Err(error) => format!("No backup of the restored cluster was made: {error:#}"),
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
        [] => "All nodes have them. Start each with `synapsedb up`.".to_owned(),
        left => format!(
            "Run `synapsedb restore {}` for {} too, on its machine. Then start each node with `synapsedb up`.",
            what.trim(),
            left.join(" and ")
        ),
    };
    format!("The node of this machine has the rows of {}.\n{next}", moment(plan))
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
            "all nodes must be stopped first, and these run: {}. Nothing was changed. Run `synapsedb down` there",
            running.join(", ")
        );
    }
    Ok(())
}

fn refuse_new_hosts(shape: &init::Shape) -> Result<()> {
    if shape.hosts.len() > 1 {
        bail!(
            "a new cluster is made of a backup on one machine. Nothing was made. Name one --host, and let the others \
             join it (synapsedb node token)"
        );
    }
    Ok(())
}

fn refuse_attached(cluster: &Cluster) -> Result<()> {
    for node in cluster.here() {
        if load(&cluster.node_dir(node.id).join("agent.toml"))?.postgres.mode == Mode::Attached {
            bail!(
                "node {} has a server that somebody else runs, and its restore is not built yet. Nothing was changed. \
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
            "{} has the backups of {} clusters, and none is called {id}",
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
        let _ = ask::post(node, "/backup/archive", &serde_json::json!({}));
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
                "the backups from before the restore point {what} are gone; restore another one"
            )
        })?;
        return Plan::new(store, record, Target::Point(point)).await;
    }
    let at = moment_of(what).with_context(|| {
        format!(
            "there is no backup and no restore point {what} in {}, and it is no moment such as 2025-05-17T08:00:00Z; \
             `synapsedb backup ls` lists the backups",
            store.name()
        )
    })?;
    let all = record::all(&store).await?;
    let before = all.into_iter().find(|backup| backup.point_at <= at);
    let record = before
        .with_context(|| format!("no backup in {} is from before {}", store.name(), seconds(at)))?;
    Plan::new(store, record, Target::Time(at)).await
}

/// A moment as people write it; without a zone it is in UTC.
fn moment_of(text: &str) -> Option<OffsetDateTime> {
    let text = conflicts::instant(text.trim(), std::time::SystemTime::now()).ok()?;
    let (date, time) = text.split_once(['T', 't', ' '])?;
    let time = time.trim().to_uppercase();
    let zone = time.find(['Z', '+', '-']).unwrap_or(time.len());
    let (time, zone) = time.split_at(zone);
    let seconds = if time.trim().matches(':').count() == 1 { ":00" } else { "" };
    let zone = if zone.is_empty() { "Z" } else { zone };
    OffsetDateTime::parse(&format!("{date}T{}{seconds}{zone}", time.trim()), &Rfc3339).ok()
}

/// To which moment it leads.
fn moment(plan: &Plan) -> String {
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
        Some(_) => format!("What was committed after {} is lost.\n", moment(plan)),
        None => String::new(),
    };
    format!(
        "Backup {} of node {} and {} pieces of WAL lead to {}.\n{lost}Each node reads {} and needs {} of disk beside \
         what it has.\nIt takes roughly {}, going by how long the backup took.",
        plan.record.id,
        plan.record.node,
        plan.pieces.len(),
        moment(plan),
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
        nodes.push((config, next_life(&plan.record, &known, order.id)?));
    }
    let (done, all) = (std::cell::Cell::new(0), nodes.len() * plan.parts());
    let progress = std::cell::RefCell::new(progress);
    let fetched = nodes.into_iter().map(|(config, identity)| {
        NewData::fetch(plan, config, identity, |_, _| {
            done.set(done.get() + 1);
            let share = done.get() * 10 / all.max(1) * 10;
            progress.borrow_mut().tell(&match share {
                100 => "Replaying the WAL".to_owned(),
                share => format!("Fetching the backup: {share} %"),
            });
        })
    });
    let nodes = try_join_all(fetched).await?;
    progress.borrow_mut().tell("Beginning the new lives of the nodes");
    let used = nodes.iter().map(|node| node.used).max().unwrap_or_default();
    let copied = Copied { node: plan.record.node, incarnation: plan.record.incarnation };
    let mut short: Vec<_> =
        try_join_all(nodes.iter().map(|node| node.begin(copied, used))).await?.concat();
    let marker = cluster.data.join(MARKER);
    synapsedb_cluster::os::files::write_atomic(&marker, order.asked().as_bytes(), 0o644)?;
    for node in &nodes {
        node.take_place()?;
        // Nodes may have joined or left since the file was written, and nobody else tells the new Raft of them.
        layout::put_members(cluster, node.identity().node)?;
        layout::put_identity(cluster, node.identity())?;
        if is_spread {
            order.note(&plan.store, node.identity().node).await?;
        }
    }
    layout::keep(cluster)?;
    std::fs::remove_file(&marker).with_context(|| format!("cannot remove {}", marker.display()))?;
    short.sort();
    short.dedup();
    Ok(short)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_moment_is_understood_as_people_write_it() {
        let expected = OffsetDateTime::parse("2026-01-02T08:05:00Z", &Rfc3339).unwrap();
        for text in [
            "2026-01-02T08:05:00Z",
            "2026-01-02t08:05:00z",
            " 2026-01-02 08:05 ",
            "2026-01-02 08:05:00.000",
            "2026-01-02 09:05+01:00",
            "2026-01-02 03:05:00-05:00",
        ] {
            assert_eq!(moment_of(text), Some(expected), "{text}");
        }
        for text in ["", "yesterday", "2026-01-02", "2026-13-02 08:05", "08:05"] {
            assert_eq!(moment_of(text), None, "{text}");
        }
        let ago = OffsetDateTime::now_utc() - moment_of("10m").unwrap();
        assert_eq!(ago.whole_minutes(), 10);
    }
}
