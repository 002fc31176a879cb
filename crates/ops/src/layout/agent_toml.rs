//! Generates a node's `agent.toml`.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::Result;
use toml_edit::DocumentMut;

use super::{Cluster, Node, hosts};

/// The configuration of a node, with only the values that differ from the defaults.
pub(super) fn text(cluster: &Cluster, node: &Node) -> String {
    let dir = cluster.node_dir(node.id);
    let ports = &node.ports;
    let own = listen(node);
    let split = cluster
        .split_port
        .map_or(String::new(), |port| format!("split_listen = \"{own}:{port}\"\n"));
    let mut text = format!(
        include_str!("agent.toml.in"),
        id = node.id,
        cluster_id = cluster.cluster_id,
        name = cluster.name,
        data_dir = quoted(&dir),
        server = server(cluster, node),
        own = own,
        peers = ports.peers,
        ca = quoted(&dir.join("tls/ca.crt")),
        certificate = quoted(&dir.join("tls/node.crt")),
        key = quoted(&dir.join("tls/node.key")),
        gossip_key = quoted(&dir.join("tls/gossip.key")),
        raft_dir = quoted(&dir.join("raft")),
        read = cluster.read_port,
        write = cluster.write_port,
        split = split,
        fetch_limit = if cluster.limits_fetches { "enforce_fetch_rows_max = true\n" } else { "" },
        raft = ports.raft,
        gossip = ports.gossip,
        deadlock = ports.deadlock,
        backup = ports.backup,
        stats = super::ports::stats(cluster.port_base),
    );
    if cluster.rejects_incomplete {
        text.push_str("\n[failover]\nincomplete = \"reject\"\n");
    }
    if cluster.quorum_by_default {
        text.push_str("\n[replication.durability]\nendpoint_class = \"quorum\"\n");
    }
    members(&mut text, cluster);
    text
}

fn quoted(path: &Path) -> String {
    toml::Value::String(path.display().to_string()).to_string()
}

/// A node's listen address: loopback, unless the node has a dedicated host that other nodes must reach.
fn listen(node: &Node) -> &'static str {
    if node.host.is_some() { "0.0.0.0" } else { "127.0.0.1" }
}

/// The `[postgres]` section, for a managed or an attached server.
fn server(cluster: &Cluster, node: &Node) -> String {
    let dir = cluster.node_dir(node.id);
    let password_file = quoted(&dir.join("secrets/agent.password"));
    let verifier_file = quoted(&dir.join("secrets/role.verifier"));
    if let Some(address) = node.host.as_ref().and_then(|host| host.server.as_ref()) {
        return format!(
            "mode = \"attached\"\nurl = \"postgresql://synapsedb_agent@{address}/synapsedb\"\n\
             password_file = {password_file}\nrole_verifier_file = {verifier_file}\n"
        );
    }
    let bin_dir = cluster
        .bin_dir
        .as_deref()
        .map_or(String::new(), |dir| format!("bin_dir = {}\n", quoted(dir)));
    format!(
        "mode = \"managed\"\n{bin_dir}data_dir = {}\nsocket_dir = {}\nlisten = \"{}\"\nport = {}\n\
         cluster_name = \"{}-{}\"\npassword_file = {password_file}\nrole_verifier_file = {verifier_file}\n\
         log_file = {}\n",
        quoted(&dir.join("pgdata")),
        quoted(&node.socket_dir),
        listen(node),
        node.ports.postgres,
        cluster.name,
        node.id,
        quoted(&dir.join("postgres.log")),
    )
}

/// The configuration with the current member list.
pub(super) fn with_members(text: &str, cluster: &Cluster) -> Result<String> {
    let mut document: DocumentMut = text.parse()?;
    for node in cluster.nodes.iter().filter(|node| node.host.is_some()) {
        follow_move(&mut document, node);
    }
    let mut new = cluster.clone();
    // The operator may have edited the addresses of the members that remain.
    match document.get_mut("member").and_then(|item| item.as_array_of_tables_mut()) {
        Some(tables) => tables.retain(|table| {
            let id = table.get("id").and_then(|id| id.as_integer());
            let index = new.nodes.iter().position(|node| Some(i64::from(node.id.get())) == id);
            index.map(|index| new.nodes.remove(index)).is_some()
        }),
        None => drop(document.remove("member")),
    }
    let mut text = document.to_string();
    if !text.ends_with('\n') {
        text.push('\n');
    }
    members(&mut text, &new);
    Ok(text)
}

/// If a member has moved, replaces its previous host wherever the configuration still names it.
fn follow_move(document: &mut DocumentMut, node: &Node) -> Option<()> {
    let (id, to) = (Some(i64::from(node.id.get())), node.host_name());
    let tables = document.get_mut("member")?.as_array_of_tables_mut()?;
    let table = tables
        .iter_mut()
        .find(|table| table.get("id").and_then(toml_edit::Item::as_integer) == id)?;
    let from =
        table.get("http")?.as_str()?.rsplit_once(':').filter(|(from, _)| *from != to)?.0.to_owned();
    for key in ["peers", "postgres", "http"] {
        if let Some(address) = hosts::moved(table.get(key)?.as_str()?, &from, to) {
            table[key] = toml_edit::value(address);
        }
    }
    if document.get("node")?.get("id")?.as_integer() == id {
        let url = document
            .get("postgres")?
            .get("url")?
            .as_str()?
            .replace(&format!("@{from}:"), &format!("@{to}:"));
        document["postgres"]["url"] = toml_edit::value(url);
    }
    Some(())
}

/// One table per node, this one included.
fn members(text: &mut String, cluster: &Cluster) {
    for member in &cluster.nodes {
        let addresses = member.addresses();
        let _ = write!(
            text,
            "\n[[member]]\nid = {}\npeers = \"{}\"\npostgres = \"{}\"\nhttp = \"{}\"\n",
            member.id, addresses.peers, addresses.postgres, addresses.http
        );
    }
}
