//! The endpoints of a cluster, with an example command for each.

use synapsedb_ops::client::http::Trust;
use synapsedb_ops::config::AgentConfig;
use synapsedb_ops::layout::Cluster;

/// A URL of the database; `login` is a role, or `role:password`.
pub(super) fn url(login: &str, host: &str, port: u16) -> String {
    format!("postgresql://{login}@{host}:{port}/synapsedb")
}

/// The list that `up` prints last.
pub(super) fn list(cluster: &Cluster) -> String {
    let mut lines = Vec::new();
    let mut row = |what: &str, command: String| lines.push(format!("  {what:<22}{command}"));
    let Some(first) = cluster.nodes.first() else { return String::new() };
    let default_password = super::login::has_default_password(cluster);
    let login = if default_password { "synapsedb:synapsedb" } else { "synapsedb" };
    let psql = |host, port| format!("psql \"{}\"", url(login, host, port));
    // The agents of one host share the endpoints; with several hosts, each host has its own.
    let any = first.host_name();
    row("read (any node)", psql(any, cluster.read_port));
    row("write (the primary)", psql(any, cluster.write_port));
    if let Some(port) = split_port(cluster) {
        row("split (both)", psql(any, port));
    }
    for node in &cluster.nodes {
        let (host, port) = node.server();
        row(&format!("node {}", node.id), psql(host, port));
    }
    let ca = cluster.node_dir(cluster.here().first().unwrap_or(&first).id).join("tls/ca.crt");
    let (curl, scheme) = match Trust::read(&cluster.data).tls_required {
        true => (format!("curl --cacert \"{}\"", ca.display()), "https"),
        false => ("curl".to_owned(), "http"),
    };
    row("web console", format!("{scheme}://{}/", first.at(first.ports.raft)));
    row("cluster state", format!("{curl} {scheme}://{}/status", first.at(first.ports.raft)));
    for node in &cluster.nodes {
        let (raft, gossip) = (node.at(node.ports.raft), node.at(node.ports.gossip));
        row(
            &format!("API of node {}", node.id),
            format!("{curl} {scheme}://{raft}/raft/status {scheme}://{gossip}/gossip/members"),
        );
    }
    let stats = synapsedb_ops::layout::ports::stats(cluster.port_base);
    row("router", format!("{curl} '{scheme}://{}/stats;csv'", first.at(stats)));
    if default_password && !cluster.is_spread() {
        lines.push(
            "  The password is the development default; the cluster listens only on localhost. Set POSTGRES_PASSWORD \
             to choose the password of a new cluster."
                .to_owned(),
        );
    }
    lines.join("\n")
}

/// The port of the split endpoint, if the first node's configuration switches it on.
pub(super) fn split_port(cluster: &Cluster) -> Option<u16> {
    let first = cluster.nodes.first()?;
    let config = AgentConfig::load(&cluster.node_dir(first.id).join("agent.toml")).ok()?;
    config.router.split_listen.map(|address| address.port())
}
