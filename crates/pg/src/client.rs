//! A `tokio_postgres` client for control SQL. It uses this crate's transport, and a task drives its connection.

use std::collections::HashMap;
use std::future::poll_fn;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{AsyncMessage, NoTls, Row, Statement, ToStatement};

use crate::config::Config;
use crate::conn::session::check_version;
use crate::encoding::binary::{self, Content};
use crate::encoding::charset::Charset;
use crate::encoding::{self, relay};
use crate::error::{Error, Result};
use crate::transport::{self, Socket};
use crate::wire::backend::ServerError;

/// A session for control SQL. When dropped, it ends after the requests in flight.
///
/// Its methods return `tokio_postgres::Error`. Converting to [`crate::Error`] with `?` includes the server's report.
///
/// A server does not validate text that it sends in the database's own encoding, and `Row::get` panics on invalid text.
/// The methods that return rows therefore fail if a row has such text. Read the rows of a `Transaction` or a
/// `RowStream` with `Row::try_get`.
#[derive(Debug)]
pub struct Client {
    inner: tokio_postgres::Client,
    config: Config,
    /// The statements of [`Client::query_again`].
    prepared: Mutex<HashMap<&'static str, Statement>>,
    /// This channel's sender is dropped when the connection ends.
    open: watch::Receiver<()>,
    /// The conversion of the session's text, unless the server converts it.
    charset: Option<Arc<Charset>>,
}

/// The bytes of a value of a text type, which are not validated again.
pub struct RawText<'a>(pub &'a [u8]);

/// A value of any type whose text is valid.
struct Validated;

/// The half of a session that performs its I/O.
type Driver = tokio_postgres::Connection<Socket, tokio_postgres::tls::NoTlsStream>;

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
    let (mut inner, mut connection) = log_in(config, None).await?;
    check_version(config, connection.parameter("server_version"))?;
    let server_encoding = connection.parameter("server_encoding").map(str::to_owned);
    let charset = encoding::charset_for(config, server_encoding.as_deref()).await?;
    if charset.is_some() {
        // Without its client, the connection sends Terminate and ends.
        drop(inner);
        let _ = connection.await;
        (inner, connection) = log_in(config, charset.as_ref()).await?;
    }
    let (is_open, open) = watch::channel(());
    tokio::spawn(drive(connection, config.address(), listener, is_open));
    Ok(Client { inner, config: config.clone(), prepared: Mutex::default(), open, charset })
}

async fn log_in(
    config: &Config,
    charset: Option<&Arc<Charset>>,
) -> Result<(tokio_postgres::Client, Driver)> {
    transport::log_in(config, |socket| async move {
        let socket = relay::attach(socket, charset.cloned())?;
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
    .await
}

/// Drives the connection until the session ends.
async fn drive(
    mut connection: Driver,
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

fn validated(row: Row) -> std::result::Result<Row, tokio_postgres::Error> {
    (0..row.len()).try_for_each(|column| row.try_get::<_, Option<Validated>>(column).map(drop))?;
    Ok(row)
}

impl FromSql<'_> for Validated {
    fn from_sql(kind: &Type, raw: &[u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        binary::check(Content::of(kind.oid()), raw)?;
        Ok(Self)
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

impl<'a> FromSql<'a> for RawText<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self(raw))
    }

    fn accepts(kind: &Type) -> bool {
        <&str as FromSql>::accepts(kind)
    }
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

    /// Runs a query, and returns its rows.
    pub async fn query<T: ?Sized + ToStatement>(
        &self,
        statement: &T,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> std::result::Result<Vec<Row>, tokio_postgres::Error> {
        self.inner.query(statement, parameters).await?.into_iter().map(validated).collect()
    }

    /// Like [`Client::query`], but fails unless the query returns exactly one row.
    pub async fn query_one<T: ?Sized + ToStatement>(
        &self,
        statement: &T,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> std::result::Result<Row, tokio_postgres::Error> {
        validated(self.inner.query_one(statement, parameters).await?)
    }

    /// Like [`Client::query`], but fails if the query returns more than one row.
    pub async fn query_opt<T: ?Sized + ToStatement>(
        &self,
        statement: &T,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> std::result::Result<Option<Row>, tokio_postgres::Error> {
        self.inner.query_opt(statement, parameters).await?.map(validated).transpose()
    }

    /// Like [`Client::query`], in one round trip.
    pub async fn query_typed(
        &self,
        sql: &str,
        parameters: &[(&(dyn ToSql + Sync), Type)],
    ) -> std::result::Result<Vec<Row>, tokio_postgres::Error> {
        self.inner.query_typed(sql, parameters).await?.into_iter().map(validated).collect()
    }

    /// Converts the result of `textsend()` for display. The text may come from a database of another encoding.
    pub fn lossy_text(&self, sent: &[u8]) -> String {
        let mut text = BytesMut::new();
        match &self.charset {
            Some(charset) => charset.decode(sent, &mut text),
            None => text.extend_from_slice(sent),
        }
        String::from_utf8_lossy(&text).into_owned()
    }

    /// Rewrites SQL with text from this session so that its strings have the same bytes in any session of the database.
    pub fn portable_sql(&self, sql: String) -> String {
        if self.charset.is_some() { crate::sql::with_byte_escapes(&sql) } else { sql }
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
        self.query(&self.statement(sql).await?, parameters).await
    }

    /// Like [`Client::query_again`], but fails unless the query returns exactly one row.
    pub async fn query_one_again(
        &self,
        sql: &'static str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> std::result::Result<Row, tokio_postgres::Error> {
        self.query_one(&self.statement(sql).await?, parameters).await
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
