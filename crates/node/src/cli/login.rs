//! Checks whether a stored password is still valid: any role's password can be changed by SQL.

use synapsedb_cluster::postgres::DEFAULT_PASSWORD;
use synapsedb_ops::layout::Cluster;
use synapsedb_pg::{Config, ErrorKind, Host, client};

/// How long one server may take to accept or reject a login.
const TIMEOUT_MS: u64 = 2_000;

/// Whether the role `synapsedb` was created with the development password and still has it.
pub(super) fn has_default_password(cluster: &Cluster) -> bool {
    cluster.default_password && !is_rejected(cluster, "synapsedb", DEFAULT_PASSWORD)
}

/// Whether the first local node that responds rejects the password.
pub(super) fn is_rejected(cluster: &Cluster, role: &str, password: &str) -> bool {
    let check = async {
        for node in cluster.here() {
            let (host, port) = node.server();
            let login = Config {
                host: Host::Tcp(host.to_owned()),
                port,
                user: role.to_owned(),
                password: Some(password.to_owned()),
                database: "synapsedb".to_owned(),
                connect_timeout_ms: TIMEOUT_MS,
                ..Config::default()
            };
            match client::connect(&login).await {
                Ok(_) => return false,
                Err(error) if error.kind() == ErrorKind::Authentication => return true,
                Err(_) => {}
            }
        }
        false
    };
    // The caller may be inside a runtime already.
    let run = || super::runtime().is_ok_and(|runtime| runtime.block_on(check));
    std::thread::scope(|scope| scope.spawn(run).join().unwrap_or(false))
}
