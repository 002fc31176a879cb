//! Creates a cluster directory, or completes one whose creation was interrupted.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_cluster::os::files::{
    clear_partial, make_dir, publish_dir, write_atomic, write_json,
};
use synapsedb_cluster::postgres::{self, OsUser};
use synapsedb_cluster::tls::CaDirectory;
use synapsedb_cluster::tls::authority::{self, CERTIFICATE_DAYS};
use synapsedb_core::configuration::Configuration;
use synapsedb_core::ids::{Incarnation, NodeId};
use uuid::Uuid;

use super::config_cache::Cache;
use super::{CLUSTER_FILE, Cluster, FORMAT, Host, Identity, Node, Options, agent_toml, ports};

/// The kernel's limit on the path of a Unix-domain socket, in bytes.
const SOCKET_PATH_MAX: usize = 107;

/// The contents of a new node's directory `tls`, by file name.
pub type TlsFiles = BTreeMap<String, String>;

/// Creates the cluster directory, completes an interrupted creation, or reads a complete directory. Starts nothing.
///
/// # Errors
/// The options conflict with the existing cluster, a port is in use, the directory has unrelated contents or is
/// inaccessible to PostgreSQL's user, or a write fails. The next call completes a partial creation.
pub fn init(options: &Options) -> Result<Cluster> {
    if !options.data.is_absolute() {
        bail!("the data directory {} is not an absolute path", options.data.display());
    }
    let mut cluster = match super::find(&options.data)? {
        Some(found) => {
            agrees(&found, options)?;
            if found.complete {
                return super::load(&options.data);
            }
            found
        }
        None => begin(options)?,
    };
    create_authority(&cluster)?;
    for node in &cluster.nodes {
        create_node(&cluster, node)
            .with_context(|| format!("could not create node {}", node.id))?;
        if !cluster.default_password {
            Cache::initial(production_configuration(), node.id)
                .write(&cluster.node_dir(node.id))?;
        }
    }
    cluster.complete = true;
    write_json(&cluster.data.join(CLUSTER_FILE), &cluster, 0o600)?;
    Ok(cluster)
}

/// A cluster with its own password is meant for production, and takes daily backups.
fn production_configuration() -> Configuration {
    let settings = [("backup.every_hours".to_owned(), "24".to_owned())].into();
    Configuration { version: 1, settings, ..Configuration::default() }
}

/// Checks that the options do not conflict with the existing cluster.
fn agrees(found: &Cluster, options: &Options) -> Result<()> {
    // The command that created the directory can be repeated after other hosts have joined.
    let created_here = found.nodes.iter().filter(|node| found.node_dir(node.id).is_dir());
    let created_here: Vec<Host> = created_here.filter_map(|node| node.host.clone()).collect();
    let is_repeated = found.complete && !created_here.is_empty() && created_here == options.hosts;
    if found.hosts() != options.hosts && !is_repeated {
        bail!(
            "{} already holds a cluster on other hosts. Nothing was changed: specify the same --host options, or \
             choose another --data directory",
            found.data.display()
        );
    }
    let there = (found.nodes.len(), found.port_base);
    let asked = (usize::from(options.nodes), options.port_base);
    if there != asked {
        let base = |base: Option<u16>| {
            base.map_or("the default ports".to_owned(), |b| format!("port base {b}"))
        };
        bail!(
            "{} already holds a cluster of {} nodes on {}, but the options specify {} nodes on {}. Nothing was \
             changed: omit the options to use the existing cluster, or choose another --data directory",
            found.data.display(),
            there.0,
            base(there.1),
            asked.0,
            base(asked.1)
        );
    }
    if options.split_port != found.split_port {
        bail!(
            "{} already holds a cluster that was created {}. Nothing was changed: to change the split endpoint of an \
             existing cluster, set router.split_listen in each node's agent.toml",
            found.data.display(),
            found.split_port.map_or("without --split-port".to_owned(), |port| {
                format!("with --split-port {port}")
            }),
        );
    }
    Ok(())
}

/// Plans a new cluster, and records the plan as the intended layout.
fn begin(options: &Options) -> Result<Cluster> {
    refuse_foreign(&options.data)?;
    if !options.hosts.is_empty() {
        return begin_spread(options);
    }
    let mut plan = ports::plan(options.nodes, options.port_base)?;
    plan.split = options.split_port;
    if let Some((port, purpose)) = plan.used_twice() {
        bail!(
            "--split-port is {port}, which is already used for {purpose}; nothing was created. Choose another port"
        );
    }
    let taken = plan.taken(&[]);
    if !taken.is_empty() {
        let list: Vec<String> = taken.iter().map(|taken| format!("  {taken}")).collect();
        bail!(
            "ports are already in use, nothing was created:\n{}\nstop these processes, or choose other ports with \
             --port-base",
            list.join("\n")
        );
    }
    let user = OsUser::for_server(postgres::Config::default().os_user.as_str())?;
    make_dir(&options.data, 0o755)?;
    reachable(&options.data, user.as_ref())?;
    let nodes: Vec<_> = plan.nodes.iter().map(|(id, ports)| (*id, *ports, None)).collect();
    save_intent(options, &plan, nodes)
}

/// [`begin`] for nodes on dedicated hosts. All use the ports of the first node, and none runs on this host.
fn begin_spread(options: &Options) -> Result<Cluster> {
    let count = u16::try_from(options.hosts.len()).unwrap_or(u16::MAX);
    if count > NodeId::SLOTS {
        bail!("--host specifies {count} hosts; a cluster has at most {} nodes", NodeId::SLOTS);
    }
    for (index, host) in options.hosts.iter().enumerate() {
        if options.hosts[..index].iter().any(|other| other.agent == host.agent) {
            bail!("--host specifies {} twice; each node needs its own host", host.agent);
        }
    }
    make_dir(&options.data, 0o755)?;
    let plan = ports::plan(1, options.port_base)?;
    let (_, ports) = *plan.nodes.first().context("a plan has nodes")?;
    let hosts = (1..).filter_map(NodeId::new).zip(&options.hosts);
    let nodes = hosts.map(|(id, host)| (id, ports, Some(host.clone()))).collect();
    save_intent(options, &plan, nodes)
}

fn save_intent(
    options: &Options,
    plan: &ports::Plan,
    nodes: Vec<(NodeId, ports::Ports, Option<Host>)>,
) -> Result<Cluster> {
    let cluster_id = Uuid::new_v4();
    let password = options.password.as_deref().unwrap_or(postgres::DEFAULT_PASSWORD);
    let http_token = Some(postgres::generate_secret());
    let nodes = nodes.into_iter().map(|(id, ports, host)| Node {
        id,
        uuid: Uuid::new_v4(),
        ports,
        socket_dir: socket_dir(&options.data, cluster_id, id, ports.postgres),
        host,
        http_token: http_token.clone(),
        database: None,
        cluster_dir: options.data.clone(),
    });
    let cluster = Cluster {
        format: FORMAT,
        complete: false,
        cluster_id,
        restored: None,
        name: "synapsedb".to_owned(),
        read_port: plan.read,
        write_port: plan.write,
        split_port: options.split_port,
        port_base: options.port_base,
        bin_dir: options.bin_dir.clone(),
        default_password: password == postgres::DEFAULT_PASSWORD,
        role_verifier: postgres::verifier(password),
        nodes: nodes.collect(),
        http_token,
        limits_fetches: true,
        data: options.data.clone(),
    };
    write_json(&cluster.data.join(CLUSTER_FILE), &cluster, 0o600)?;
    Ok(cluster)
}

/// Refuses a non-empty directory that is not a cluster directory.
pub(super) fn refuse_foreign(data: &Path) -> Result<()> {
    let Ok(mut entries) = std::fs::read_dir(data) else { return Ok(()) };
    let known = |name: &str| {
        // Backups outlive their cluster.
        name.starts_with("supervisor.")
            || name.starts_with(super::AUDIT_FILE)
            || ["cluster.partial", "lost+found", synapsedb_backup::FOLDER].contains(&name)
    };
    if let Some(entry) = entries
        .find_map(|entry| entry.ok().filter(|entry| !known(&entry.file_name().to_string_lossy())))
    {
        bail!(
            "{} has no {CLUSTER_FILE}, but it is not empty ({}); nothing was changed, choose an empty directory",
            data.display(),
            entry.file_name().to_string_lossy()
        );
    }
    Ok(())
}

/// The server's user must be able to traverse every parent of its directory.
fn reachable(data: &Path, user: Option<&OsUser>) -> Result<()> {
    let Some(user) = user else { return Ok(()) };
    for dir in data.ancestors() {
        let metadata =
            dir.metadata().with_context(|| format!("could not read {}", dir.display()))?;
        let pass = if metadata.uid() == user.uid {
            0o100
        } else if metadata.gid() == user.gid {
            0o010
        } else {
            0o001
        };
        if metadata.mode() & pass == 0 {
            bail!(
                "PostgreSQL runs as the user `{}`, who cannot access directory {}; choose another --data directory, or \
                 allow it with chmod o+x",
                user.name,
                dir.display()
            );
        }
    }
    Ok(())
}

/// The node's own directory, or a short one under /tmp when the socket's path would be too long for the kernel.
pub(super) fn socket_dir(data: &Path, cluster_id: Uuid, node: NodeId, port: u16) -> PathBuf {
    let dir = data.join(format!("node-{node}/run"));
    let length = dir.join(format!(".s.PGSQL.{port}.lock")).as_os_str().len();
    if length <= SOCKET_PATH_MAX {
        return dir;
    }
    let short = &cluster_id.simple().to_string()[..12];
    PathBuf::from(format!("/tmp/synapsedb-{short}-{node}"))
}

fn create_authority(cluster: &Cluster) -> Result<()> {
    let (dir, partial) = (cluster.data.join("ca"), cluster.data.join("ca.partial"));
    if dir.is_dir() {
        return Ok(());
    }
    clear_partial(&partial)?;
    make_dir(&partial, 0o700)?;
    authority::create_ca(&partial, &cluster.name, cluster.cluster_id)?;
    CaDirectory(partial.clone()).share()?;
    publish_dir(&partial, &dir)
}

pub(super) fn write_tls_files(dir: &Path, files: &TlsFiles) -> Result<()> {
    for (name, text) in files {
        ensure!(!name.contains('/') && !name.starts_with('.'), "the token is corrupt");
        write_atomic(&dir.join(name), text.as_bytes(), 0o600)?;
    }
    Ok(())
}

fn create_node(cluster: &Cluster, node: &Node) -> Result<()> {
    let ca = cluster.data.join("ca");
    let hosts: Vec<String> = node.host.iter().map(|host| host.agent.clone()).collect();
    create_node_with(cluster, node, |tls| {
        authority::issue(&ca, tls, cluster.cluster_id, node.id, &hosts, CERTIFICATE_DAYS)
    })
}

/// [`create_node`] with certificates that `put_tls` puts into their directory.
pub(super) fn create_node_with(
    cluster: &Cluster,
    node: &Node,
    put_tls: impl FnOnce(&Path) -> Result<()>,
) -> Result<()> {
    let dir = cluster.node_dir(node.id);
    if dir.is_dir() {
        return Ok(());
    }
    let partial = cluster.data.join(format!("node-{}.partial", node.id));
    clear_partial(&partial)?;
    make_dir(&partial, 0o711)?;
    let identity = Identity {
        cluster_id: cluster.cluster_id,
        node: node.id,
        uuid: node.uuid,
        incarnation: Incarnation::FIRST,
        restored: cluster.restored,
    };
    write_json(&partial.join("identity.json"), &identity, 0o644)?;
    let tls = partial.join("tls");
    make_dir(&tls, 0o700)?;
    put_tls(&tls)?;
    let secrets = partial.join("secrets");
    make_dir(&secrets, 0o700)?;
    write_atomic(&secrets.join("agent.password"), postgres::generate_secret().as_bytes(), 0o600)?;
    write_atomic(&secrets.join("role.verifier"), cluster.role_verifier.as_bytes(), 0o600)?;
    if let Some(token) = &cluster.http_token {
        write_atomic(&secrets.join("http.token"), format!("{token}\n").as_bytes(), 0o600)?;
    }
    write_atomic(&partial.join("agent.toml"), agent_toml::text(cluster, node).as_bytes(), 0o644)?;
    publish_dir(&partial, &dir)
}
