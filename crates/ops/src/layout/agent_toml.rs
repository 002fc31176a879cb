//! Generates a node's `agent.toml`.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::{Result, ensure};
use synapsedb_cluster::postgres::attached_target;
use toml_edit::DocumentMut;

use super::{Cluster, Node, hosts};

/// The keys with listen addresses, by section. Each has a `host:port` or a comma-separated list of hosts.
const LISTEN_KEYS: [(&str, &[&str]); 5] = [
    ("postgres", &["listen"]),
    ("peers", &["listen"]),
    ("gossip", &["listen"]),
    ("router", &["read_listen", "write_listen", "split_listen"]),
    ("http", &["raft", "gossip", "deadlock", "backup", "stats"]),
];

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
        move_listeners(document, &from, to);
        let url = moved_url(document.get("postgres")?.get("url")?.as_str()?, &from, to)?;
        document["postgres"]["url"] = toml_edit::value(url);
    }
    Some(())
}

/// Replaces the host of a connection string, if it is `from`. The parser decides which occurrence is the host, because
/// the string has several forms, and the same text can be part of the password.
fn moved_url(url: &str, from: &str, to: &str) -> Option<String> {
    let address = |url: &str| attached_target(url).ok().map(|target| target.address());
    let wanted = hosts::moved(&address(url)?, from, to)?;
    url.match_indices(from)
        .map(|(at, _)| format!("{}{to}{}", &url[..at], &url[at + from.len()..]))
        .find(|url| address(url).as_ref() == Some(&wanted))
}

fn move_listeners(document: &mut DocumentMut, from: &str, to: &str) {
    let resolve = |host: &str| hosts::local_addresses(host).collect();
    let Some(to) = new_listen_host(from, to, resolve) else { return };
    for (section, key, old) in listeners(document) {
        let replace = |entry: &str| match host_of(entry) == from {
            true => entry.replacen(from, &to, 1),
            false => entry.to_owned(),
        };
        let new = old.split(',').map(replace).collect::<Vec<_>>().join(",");
        if new != old {
            document[section][key] = toml_edit::value(new);
        }
    }
}

/// The host that replaces `from` in listen addresses, if any. `resolve` returns the local addresses of a host.
///
/// Other nodes cannot reach a loopback address, to which many hosts map their own name in `/etc/hosts`.
fn new_listen_host(from: &str, to: &str, resolve: impl Fn(&str) -> Vec<IpAddr>) -> Option<String> {
    let is_loopback = |all: &[IpAddr]| !all.is_empty() && all.iter().all(IpAddr::is_loopback);
    let new = resolve(to);
    let Ok(old) = from.parse::<IpAddr>() else {
        return (!is_loopback(&new) || is_loopback(&resolve(from))).then(|| to.to_owned());
    };
    if new.contains(&old) {
        return None;
    }
    // An address remains an address, because most of the keys do not accept a name.
    let is_usable = |ip: &&IpAddr| ip.is_ipv4() && (old.is_loopback() || !ip.is_loopback());
    new.iter().find(is_usable).map(IpAddr::to_string)
}

/// Fails if a key names an IPv4 listen address that this host does not have.
pub(super) fn check_listen_addresses(text: &str) -> Result<()> {
    for (section, key, value) in listeners(&text.parse()?) {
        for host in value.split(',').map(host_of) {
            ensure!(
                host.parse::<Ipv4Addr>().is_err() || hosts::local_addresses(host).next().is_some(),
                "{section}.{key} specifies {host}, which is not an address of this host; correct the key, and repeat \
                 the command"
            );
        }
    }
    Ok(())
}

/// Fails if the commands on this host, which connect to `host`, would not reach the HTTP API.
pub(super) fn check_api_address(text: &str, host: &str) -> Result<()> {
    let api = listeners(&text.parse()?).into_iter().find(|it| (it.0, it.1) == ("http", "raft"));
    let address = api.and_then(|(.., value)| host_of(&value).parse::<IpAddr>().ok());
    let Some(address) = address.filter(|it| !it.is_unspecified() && !it.is_loopback()) else {
        return Ok(());
    };
    ensure!(
        hosts::local_addresses(host).any(|it| it == address),
        "http.raft specifies {address}, to which {host} does not resolve on this host; correct /etc/hosts or the key, \
         and repeat the command"
    );
    Ok(())
}

/// The section, the key and the value of each of the [`LISTEN_KEYS`] that is set.
fn listeners(document: &DocumentMut) -> Vec<(&'static str, &'static str, String)> {
    let keys = LISTEN_KEYS
        .into_iter()
        .flat_map(|(section, keys)| keys.iter().map(move |key| (section, *key)));
    keys.filter_map(|(section, key)| {
        Some((section, key, document.get(section)?.get(key)?.as_str()?.to_owned()))
    })
    .collect()
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim()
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_the_host_of_a_connection_string_moves() {
        for form in [
            "postgresql://app@HOST:5433/db",
            "postgresql://app:10.0.0.1@HOST/db",
            "postgresql://app@HOST",
            "postgresql://HOST/db?user=app",
            "user=app password=10.0.0.1 host=HOST",
        ] {
            let moved = moved_url(&form.replace("HOST", "10.0.0.1"), "10.0.0.1", "db.test");
            assert_eq!(moved, Some(form.replace("HOST", "db.test")));
            assert_eq!(moved_url(&form.replace("HOST", "10.0.0.12"), "10.0.0.1", "db.test"), None);
        }
    }

    #[test]
    fn listen_addresses_move_with_the_node() {
        let text = |host: &str| {
            format!(
                "[postgres]\nlisten = \"localhost, {host}\"\n[peers]\nlisten = \"{host}:7401\"\n\
                 [router]\nread_listen = \"0.0.0.0:5001\"\n[http]\nraft = \"{host}:8080\"\n"
            )
        };
        // No host has this address, which is reserved for documentation.
        let old = "203.0.113.77";
        let error = check_listen_addresses(&text(old)).unwrap_err().to_string();
        assert!(error.starts_with("postgres.listen specifies"), "{error}");
        for to in ["127.0.0.1", "localhost"] {
            let mut document: DocumentMut = text(old).parse().unwrap();
            move_listeners(&mut document, old, to);
            assert_eq!(document.to_string(), text(old));
            let mut document: DocumentMut = text("127.0.0.2").parse().unwrap();
            move_listeners(&mut document, "127.0.0.2", to);
            assert_eq!(document.to_string(), text("127.0.0.1"));
            check_listen_addresses(&document.to_string()).unwrap();
        }
    }

    #[test]
    fn the_new_name_must_resolve_to_the_address_of_the_api() {
        for (address, is_accepted) in
            [("0.0.0.0", true), ("127.0.0.1", true), ("203.0.113.77", false)]
        {
            let text = format!("[http]\nraft = \"{address}:8080\"");
            assert_eq!(check_api_address(&text, "localhost").is_ok(), is_accepted, "{address}");
        }
    }

    #[test]
    fn a_reachable_listen_address_never_becomes_a_loopback_address() {
        for (from, local, expected) in [
            ("10.0.0.3", "127.0.1.1", None),
            ("10.0.0.3", "", None),
            ("10.0.0.3", "10.0.0.4 10.0.0.3", None),
            ("10.0.0.3", "127.0.1.1 10.0.0.4", Some("10.0.0.4")),
            ("old", "127.0.1.1", None),
            ("old", "10.0.0.4", Some("db3")),
        ] {
            let resolve = |host: &str| {
                let addresses = if host == "db3" { local } else { "10.0.0.3" };
                addresses.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
            };
            assert_eq!(
                new_listen_host(from, "db3", resolve).as_deref(),
                expected,
                "{from}, {local}"
            );
        }
    }
}
