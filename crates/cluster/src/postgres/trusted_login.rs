//! Opens a connection to the local server on which one role logs in without its password.
//!
//! A managed server has the rule that allows this only until it has accepted the connection. It applies only to the
//! Unix-domain socket. That socket is accessible only to the operating system user who owns the data files anyway.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_pg::client::{Client, connect};
use synapsedb_pg::quote;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::{Handle, Mode, OsUser, bootstrap, data_dir};

/// How long the rule can exist.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// An SSLRequest. The response proves that the backend exists, and therefore has its own copy of the rules.
const SSL_REQUEST: u64 = (8 << 32) | 80_877_103;

impl Handle {
    /// Returns a connection that awaits the startup packet of `role` for `database`.
    ///
    /// # Errors
    /// The server does not respond or is attached without a trusted socket, or `pg_hba.conf` cannot express a name.
    pub async fn trusted_connection(&self, role: &str, database: &str) -> Result<UnixStream> {
        if self.mode != Mode::Managed {
            let socket = self.startup.config.lock().trusted_socket.clone();
            let socket = socket.context(
                "the server is externally managed, and postgres.trusted_socket is not set",
            )?;
            return Ok(UnixStream::connect(socket).await?);
        }
        // A leading slash starts a regular expression, even in quotes.
        let is_plain = |name: &str| !name.starts_with('/') && !name.contains(char::is_control);
        ensure!(is_plain(role) && is_plain(database), "pg_hba.conf cannot express the name");
        let rule = format!("local {} {} trust", quote::ident(database), quote::ident(role));
        // In a task of its own, the rule is removed even if the caller is canceled.
        tokio::spawn(self.clone().connect_with_rule(rule)).await?
    }

    async fn connect_with_rule(self, rule: String) -> Result<UnixStream> {
        let client = connect(&bootstrap::maintenance(&self.local)).await?;
        let _turn = self.startup.trusted_login.lock().await;
        let accepted = async {
            self.load_rules(&client, Some(rule)).await?;
            let socket =
                self.local.unix_socket().context("the server has no Unix-domain socket")?;
            let mut stream = UnixStream::connect(socket).await?;
            stream.write_u64(SSL_REQUEST).await?;
            let response = timeout(ACCEPT_TIMEOUT, stream.read_u8()).await??;
            ensure!(response == b'N', "the server could not start a backend");
            Ok(stream)
        };
        let accepted = accepted.await;
        self.load_rules(&client, None).await?;
        accepted
    }

    /// Makes the server use the configured rules, followed by `extra`.
    async fn load_rules(&self, client: &Client, extra: Option<String>) -> Result<()> {
        let startup = Arc::clone(&self.startup);
        let write = move || {
            let locked = startup.config.lock();
            let mut config = locked.clone();
            config.hba.extend(extra);
            data_dir::write_hba(&config, OsUser::for_server(&config.os_user)?.as_ref())
        };
        tokio::task::spawn_blocking(write).await??;
        Ok(client.batch_execute("select pg_catalog.pg_reload_conf()").await?)
    }
}
