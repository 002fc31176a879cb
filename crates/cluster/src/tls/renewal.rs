//! Keeps the node certificate valid while the agent runs: reloads changed files, and renews a certificate that expires
//! soon if the CA key is on this host.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};

use super::{Config, EXPIRY_WARNING, Handle, authority, read, read_certificates};
use crate::component::Component;
use crate::identity::Identity;
use crate::runtime::tasks::Shutdown;

/// How often is looked.
const EVERY: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A certificate is issued anew when it ends within this time.
const RENEWED_WITHIN: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// For how many days.
const RENEWED_FOR: u32 = 365;

/// Makes the component. `authority` is the directory that has the authority's key, if it is on this machine.
pub fn renewal(
    handle: &Handle,
    config: Config,
    identity: Identity,
    authority: PathBuf,
) -> Component<()> {
    let (kept, warned) = (handle.clone(), handle.clone());
    Component::new(())
        .with_task("certificates", |stop| run(kept, config, identity, authority, stop))
        .with_warnings("certificates", move || warnings(&warned))
}

/// What an operator must do in time.
fn warnings(handle: &Handle) -> Vec<String> {
    let left = handle.expires_at().duration_since(SystemTime::now()).unwrap_or_default();
    if left >= EXPIRY_WARNING {
        return Vec::new();
    }
    vec![format!(
        "the certificate {} expires in {} days, and the CA key is not on this host: issue a new certificate on the \
         host that has the CA key (synapsedb cert issue), and copy its files here; the agent reloads them \
         automatically",
        handle.files.0.display(),
        left.as_secs() / DAY.as_secs()
    )]
}

async fn run(
    handle: Handle,
    config: Config,
    identity: Identity,
    authority: PathBuf,
    stop: Shutdown,
) -> Result<()> {
    let mut known = content(&config);
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(EVERY) => {}
        }
        let left = handle.expires_at().duration_since(SystemTime::now()).unwrap_or_default();
        if left < RENEWED_WITHIN && authority.join(authority::CA_KEY).exists() {
            match renew(&config, &identity, &authority) {
                Ok(()) => tracing::info!("renewed the certificate of this node"),
                Err(error) => tracing::warn!(
                    "could not renew the certificate of this node, which expires soon: {error:#}"
                ),
            }
        }
        let now = content(&config);
        if now == known {
            continue;
        }
        // Files that are being exchanged fit together again the next time.
        match read(&config, &identity) {
            Ok(read) => {
                tracing::info!("reloaded the certificates");
                handle.current.store(read.into());
                known = now;
            }
            Err(error) => tracing::warn!(
                "could not reload the changed certificates; the previous ones remain in use: {error:#}"
            ),
        }
    }
}

/// The files as they are.
fn content(config: &Config) -> [Option<Vec<u8>>; 3] {
    [&config.ca, &config.certificate, &config.key].map(|file| std::fs::read(file).ok())
}

/// Issues another certificate with the names of the present one.
fn renew(config: &Config, identity: &Identity, authority: &Path) -> Result<()> {
    let directory =
        config.certificate.parent().context("the certificate path has no parent directory")?;
    let hosts = hosts(&config.certificate)?;
    let (cluster, node) = (identity.cluster_id, identity.node);
    authority::issue(authority, directory, cluster, node, &hosts, RENEWED_FOR)
}

/// The names and addresses of a certificate by which SQL clients reach the node.
fn hosts(file: &Path) -> Result<Vec<String>> {
    use x509_parser::extensions::GeneralName;
    use x509_parser::prelude::{FromDer as _, X509Certificate};
    let chain = read_certificates(file)?;
    let leaf = chain.first().context("the file contains no certificate")?;
    let (_, parsed) = X509Certificate::from_der(leaf).context("invalid X.509 certificate")?;
    let names = parsed.subject_alternative_name().context("invalid subject alternative names")?;
    let names = names.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
    let host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) if !name.ends_with(".synapsedb") => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => Some(std::net::IpAddr::from(<[u8; 4]>::try_from(*bytes).ok()?).to_string()),
            _ => Some(std::net::IpAddr::from(<[u8; 16]>::try_from(*bytes).ok()?).to_string()),
        },
        _ => None,
    };
    Ok(names.iter().filter_map(host).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use synapsedb_core::ids::{Incarnation, NodeId};
    use time::OffsetDateTime;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_certificate_that_ends_soon_is_issued_anew_with_its_names() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, own) = (dir.path().join("ca"), dir.path().join("tls"));
        let (cluster_id, node) = (Uuid::from_u128(7), NodeId::new(2).unwrap());
        authority::create_ca(&ca, "test", cluster_id).unwrap();
        let now = OffsetDateTime::now_utc();
        let soon = authority::Validity { not_before: now - DAY, not_after: now + 3 * DAY };
        let names = ["db.example".to_owned(), "10.0.0.7".to_owned()];
        authority::issue_for(&ca, &own, cluster_id, node, &names, soon).unwrap();
        let identity = Identity {
            cluster_id,
            node,
            uuid: Uuid::from_u128(1),
            incarnation: Incarnation::FIRST,
            restored: None,
        };
        let config = Config::in_directory(&own);
        let handle = super::super::load(&config, &identity).unwrap();
        assert_eq!(warnings(&handle).len(), 1);
        renew(&config, &identity, &ca).unwrap();
        handle.current.store(read(&config, &identity).unwrap().into());
        assert_eq!(warnings(&handle), Vec::<String>::new());
        let kept = hosts(&config.certificate).unwrap();
        assert!(names.iter().all(|name| kept.contains(name)), "{kept:?}");
    }
}
