//! The PostgreSQL servers that this node verifies with the cluster CA. A rotation reissues only node certificates, so
//! it must not retire a CA on which the certificate of such a server still depends.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use synapsedb_cluster::postgres::{self, Mode};
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::ClusterState;
use synapsedb_pg::Host;
use synapsedb_pg::tls::SslMode;
use synapsedb_router::ServerTls;

use crate::config::AgentConfig;

/// The settings that determine how this node verifies servers.
pub(super) struct ServerVerification {
    postgres: postgres::Config,
    router_mode: SslMode,
    router_trust_file: PathBuf,
    /// The trust file, which has both CAs during a rotation.
    trust_file: PathBuf,
    /// The certificate in the CA's directory, which the last phase replaces.
    ca_certificate: PathBuf,
}

impl ServerVerification {
    pub(super) fn new(config: &AgentConfig) -> Self {
        let file = &config.router.server_tls_ca_file;
        let file = if file.as_os_str().is_empty() { &config.tls.ca } else { file };
        Self {
            postgres: config.postgres.clone(),
            router_mode: match config.router.server_tls {
                ServerTls::Off | ServerTls::Prefer | ServerTls::Require => SslMode::Prefer,
                ServerTls::VerifyCa => SslMode::VerifyCa,
                ServerTls::VerifyFull => SslMode::VerifyFull,
            },
            router_trust_file: file.clone(),
            trust_file: config.tls.ca.clone(),
            ca_certificate: config.ca_dir().0.join("ca.crt"),
        }
    }

    /// The address and the trust file of each server that node `own` verifies with a file that a rotation changes.
    /// Fails if that file never has both CAs. Blocks.
    pub(super) fn affected_servers(
        &self,
        state: &ClusterState,
        own: NodeId,
    ) -> Result<Vec<(String, PathBuf)>> {
        let (mut servers, mut router_verifies_own) = (Vec::new(), false);
        if self.postgres.mode == Mode::Attached {
            let target = postgres::target(&self.postgres)?;
            if matches!(target.host, Host::Tcp(_)) {
                // The router applies postgres.url instead of its own settings if the URL is stricter.
                router_verifies_own = target.tls.mode <= self.router_mode;
                if target.tls.mode >= SslMode::VerifyCa {
                    servers
                        .extend(target.tls.root_file.clone().map(|file| (target.address(), file)));
                }
            }
        }
        if self.router_mode >= SslMode::VerifyCa {
            let nodes = state.active_nodes().filter(|node| *node != own || router_verifies_own);
            for member in nodes.filter_map(|node| state.active(node)) {
                servers.push((member.addresses.postgres.clone(), self.router_trust_file.clone()));
            }
        }
        ensure!(
            !servers.iter().any(|(_, file)| is_same_file(file, &self.ca_certificate)),
            "servers are verified with {}, which never contains both CAs. Specify {} as sslrootcert in postgres.url \
             and as router.server_tls_ca_file instead, and restart the agent",
            self.ca_certificate.display(),
            self.trust_file.display()
        );
        servers.retain(|(_, file)| is_same_file(file, &self.trust_file));
        Ok(servers)
    }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::ids::Incarnation;
    use synapsedb_core::state::{Addresses, Member, MemberStatus};

    use super::*;

    #[test]
    fn a_rotation_affects_the_servers_that_are_verified_with_the_cluster_ca() {
        let dir = tempfile::tempdir().unwrap();
        let [ca, separate, own] =
            ["ca.crt", "separate.crt", "own.crt"].map(|name| dir.path().join(name));
        [&ca, &separate, &own].iter().for_each(|file| std::fs::write(file, "").unwrap());
        let (mut state, nodes) =
            (ClusterState::default(), [1, 2].map(|id| NodeId::new(id).unwrap()));
        for id in nodes {
            let member = Member {
                uuid: id.to_string(),
                incarnation: Incarnation::FIRST,
                status: MemberStatus::Active,
                addresses: Addresses { postgres: format!("db{id}:5432"), ..Addresses::default() },
                system_identifier: String::new(),
                postgres_version: 0,
            };
            state.members.insert(id, member);
        }
        let affected = |parameters: Option<&str>, router_mode, router_file: &PathBuf| {
            let mut postgres = postgres::Config {
                mode: if parameters.is_some() { Mode::Attached } else { Mode::Managed },
                url: parameters.map(|it| format!("postgresql://agent@url:5432/synapsedb?{it}")),
                password_file: PathBuf::new(),
                ..postgres::Config::default()
            };
            postgres.tls.ca.clone_from(&ca);
            let verification = ServerVerification {
                postgres,
                router_mode,
                router_trust_file: router_file.clone(),
                trust_file: ca.clone(),
                ca_certificate: own.clone(),
            };
            let Ok(servers) = verification.affected_servers(&state, nodes[0]) else {
                return "refused".to_owned();
            };
            servers.into_iter().map(|(address, _)| address).collect::<Vec<_>>().join(" ")
        };
        let own_file = format!("sslmode=verify-full&sslrootcert={}", separate.display());
        for (parameters, router_mode, router_file, expected) in [
            (None, SslMode::Prefer, &ca, ""),
            (None, SslMode::VerifyFull, &ca, "db2:5432"),
            (None, SslMode::VerifyFull, &separate, ""),
            (None, SslMode::VerifyFull, &own, "refused"),
            (Some("sslmode=require"), SslMode::Prefer, &ca, ""),
            (Some("sslmode=require"), SslMode::VerifyCa, &ca, "db1:5432 db2:5432"),
            (Some("sslmode=verify-ca"), SslMode::Prefer, &ca, "url:5432"),
            (Some(own_file.as_str()), SslMode::VerifyCa, &ca, "db2:5432"),
        ] {
            assert_eq!(affected(parameters, router_mode, router_file), expected, "{parameters:?}");
        }
    }
}
