//! Applies `tls.required` to the server. A managed server presents the node certificate and rejects unencrypted
//! connections. The `pg_hba.conf` of an attached server belongs to its administrator, so the agent only checks it.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use synapsedb_pg::client::connect;
use tokio::sync::watch;

use super::{Config, Handle, Mode, OsUser};
use crate::os::files::write_atomic;
use crate::runtime::tasks::Shutdown;
use crate::tls::authority::read_text;
use crate::tls::clients::Files;

/// How often the certificate, or the `pg_hba.conf` of an attached server, is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The settings of a managed server. `postgres.settings` can specify another certificate.
pub(super) fn settings(config: &Config) -> Vec<(&'static str, String)> {
    if !applies(config) {
        return Vec::new();
    }
    let file = certificate_file(config).display().to_string();
    vec![("ssl", "on".to_owned()), ("ssl_cert_file", file.clone()), ("ssl_key_file", file)]
}

/// The first line of a managed server's `pg_hba.conf`, which therefore also overrides `postgres.hba`.
pub(super) fn hba_rule(config: &Config) -> &'static str {
    if applies(config) { "hostnossl all,replication all all reject\n" } else { "" }
}

/// Copies the node's certificate and key to a file that the server's user can read. Returns whether the file changed.
pub(super) fn install_certificate(config: &Config, user: Option<&OsUser>) -> Result<bool> {
    if !applies(config) {
        return Ok(false);
    }
    let read = |file: &PathBuf| read_text(file).map(String::into_bytes);
    let (certificate, key) = (config.tls.certificate.clone(), config.tls.key.clone());
    let (file, pem) = (certificate_file(config), [read(&certificate)?, read(&key)?].join(&b'\n'));
    if std::fs::read(&file).is_ok_and(|installed| installed == pem) {
        return Ok(false);
    }
    // The two files do not match while they are being replaced. The renewal task logs that.
    if file.exists() && (Files { certificate, key, authority: None, revoked: None }).load().is_err()
    {
        return Ok(false);
    }
    write_atomic(&file, &pem, 0o600)?;
    user.map_or(Ok(()), |user| user.own(&file))?;
    Ok(true)
}

/// Passes renewed certificates to a managed server, or keeps the `warnings` about an attached server up to date.
pub(super) async fn monitor(
    config: Config,
    server: Handle,
    warnings: watch::Sender<Vec<String>>,
    stop: Shutdown,
) -> Result<()> {
    let check_repeatedly = async {
        // An adopted server might have been started without TLS.
        let mut needs_reload = true;
        loop {
            server.wait_ready(&stop).await;
            let checked = match config.mode {
                Mode::Managed => refresh(&config, &server, &mut needs_reload).await,
                Mode::Attached => {
                    check_hba(&server).await.map(|found| drop(warnings.send_replace(found)))
                }
            };
            if let Err(error) = checked {
                tracing::warn!("could not check the TLS configuration of the server: {error:#}");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    if config.tls.required {
        stop.run_until_cancelled(check_repeatedly).await;
    }
    stop.cancelled().await;
    Ok(())
}

/// Whether the server must use TLS. A private server does not, because it has no TCP socket.
fn applies(config: &Config) -> bool {
    config.tls.required && !config.listen.is_empty()
}

/// The path of the server's certificate and key. The file is outside the data directory, which keeps the key out of
/// backups and out of copies for other nodes.
fn certificate_file(config: &Config) -> PathBuf {
    config.socket_dir.join(format!("server-{}.pem", config.port))
}

async fn refresh(config: &Config, server: &Handle, needs_reload: &mut bool) -> Result<()> {
    let config = config.clone();
    let install =
        move || install_certificate(&config, OsUser::for_server(&config.os_user)?.as_ref());
    *needs_reload |= tokio::task::spawn_blocking(install).await??;
    if *needs_reload {
        connect(&server.local).await?.batch_execute("select pg_catalog.pg_reload_conf()").await?;
        *needs_reload = false;
    }
    Ok(())
}

async fn check_hba(server: &Handle) -> Result<Vec<String>> {
    let client = connect(&server.local).await?;
    let rows = client.query(include_str!("unencrypted_rules.sql"), &[]).await?;
    let lines: Vec<_> = rows.iter().map(|row| row.get::<_, i32>(0).to_string()).collect();
    if lines.is_empty() {
        return Ok(Vec::new());
    }
    Ok(vec![format!(
        "tls.required is on, but the server's pg_hba.conf accepts unencrypted connections (line {}): change the \
         connection type to hostssl, then reload the server",
        lines.join(", ")
    )])
}
