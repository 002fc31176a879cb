//! A `tokio_postgres` client for control SQL. It uses this crate's transport, and a task drives its connection.

use std::collections::HashMap;
use std::future::poll_fn;
use std::ops::{Deref, DerefMut};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, NoTls, Row, Statement};

use crate::config::Config;
use crate::conn::session::check_version;
use crate::error::{Error, Result};
use crate::transport::{self, Socket};
use crate::wire::backend::ServerError;

/// A session for control SQL. When dropped, it ends after the requests in flight.
///
/// Its methods return `tokio_postgres::Error`. Converting to [`crate::Error`] with `?` includes the server's report.
#[derive(Debug)]
pub struct Client {
    inner: tokio_postgres::Client,
    config: Config,
    /// The statements of [`Client::query_again`].
    prepared: Mutex<HashMap<&'static str, Statement>>,
    /// This channel's sender is dropped when the connection ends.
    open: watch::Receiver<()>,
}

/// Opens a session.
///
/// Errors include the address, role and database, but never the password; see [`crate::ErrorKind`] for the cases.
pub async fn connect(config: &Config) -> Result<Client> {
    connect_listening(config, Box::new(drop)).await
}

/// Receives a session's notifications.
pub type Listener = Box<dyn Fn(tokio_postgres::Notification) + Send>;

/// Like [`connect`], for a session that runs LISTEN.
pub async fn connect_listening(config: &Config, listener: Listener) -> Result<Client> {
    let (inner, connection) = transport::log_in(config, |socket| async move {
        let mut login = tokio_postgres::Config::new();
        login.user(&config.user).dbname(&config.database);
        login.application_name(&config.application_name).options(config.options_text());
        if let Some(password) = &config.password {
            login.password(password);
        }
        // TLS, if any, is already below the socket.
        login.ssl_mode(tokio_postgres::config::SslMode::Disable);
        login.connect_raw(socket, NoTls).await.map_err(|error| refused(config, error))
    })
    .await?;
    check_version(config, connection.parameter("server_version"))?;
    let (is_open, open) = watch::channel(());
    tokio::spawn(drive(connection, config.address(), listener, is_open));
    Ok(Client { inner, config: config.clone(), prepared: Mutex::default(), open })
}

/// Drives the connection until the session ends.
async fn drive(
    mut connection: tokio_postgres::Connection<Socket, tokio_postgres::tls::NoTlsStream>,
    address: String,
    listener: Listener,
    _is_open: watch::Sender<()>,
) {
    while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
        match message {
            Ok(AsyncMessage::Notice(notice)) => tracing::debug!(%address, %notice, "notice"),
            Ok(AsyncMessage::Notification(notification)) => listener(notification),
            Ok(_) => {}
            Err(error) => {
                // Pending requests receive the error themselves; here it only explains why the session ended.
                tracing::debug!(%address, error = %Error::from(error), "session ended");
                return;
            }
        }
    }
}

/// Reports a failed startup with the same messages as [`crate::conn`].
fn refused(config: &Config, error: tokio_postgres::Error) -> Error {
    if let Some(server) = error.as_db_error() {
        return Error::startup(config, ServerError::from(server));
    }
    let doing = format!(
        "could not log in as role \"{}\" to database \"{}\" at PostgreSQL {}",
        config.user,
        config.database,
        config.address()
    );
    Error::from(error).while_doing(&doing)
}

impl Client {
    /// Asks the server to cancel the running statement of this session.
    pub async fn cancel(&self) -> Result<()> {
        transport::in_time(&self.config, async {
            let socket = transport::open(&self.config).await?;
            Ok(self.inner.cancel_token().cancel_query_raw(socket, NoTls).await?)
        })
        .await
    }

    /// Runs a frequently repeated query. It is parsed once, and then costs one round trip where `query` costs three.
    /// Use it only for a few fixed queries, because the session keeps all of them.
    ///
    /// # Errors
    /// As `query`; also if the result columns have changed since the first call.
    pub async fn query_again(
        &self,
        sql: &'static str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> std::result::Result<Vec<Row>, tokio_postgres::Error> {
        self.inner.query(&self.statement(sql).await?, parameters).await
    }

    /// Like [`Client::query_again`], but fails unless the query returns exactly one row.
    pub async fn query_one_again(
        &self,
        sql: &'static str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> std::result::Result<Row, tokio_postgres::Error> {
        self.inner.query_one(&self.statement(sql).await?, parameters).await
    }

    async fn statement(
        &self,
        sql: &'static str,
    ) -> std::result::Result<Statement, tokio_postgres::Error> {
        if let Some(statement) = self.prepared.lock().get(sql) {
            return Ok(statement.clone());
        }
        let statement = self.inner.prepare(sql).await?;
        self.prepared.lock().insert(sql, statement.clone());
        Ok(statement)
    }

    /// Waits until the connection has ended.
    pub async fn closed(&self) {
        let _ = self.open.clone().changed().await;
    }

    /// Closes the statements of [`Client::query_again`], which prepares them again when they are next used.
    pub fn forget_prepared(&self) {
        self.prepared.lock().clear();
    }

    /// The connection parameters of this session.
    pub fn config(&self) -> &Config {
        &self.config
    }
}

impl Deref for Client {
    type Target = tokio_postgres::Client;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Client {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
}
