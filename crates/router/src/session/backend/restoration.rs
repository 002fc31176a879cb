//! Opens a new backend for a restorable session, and gives it the session's settings and prepared statements.

use std::rc::Rc;

use tokio_util::sync::CancellationToken;

use super::proof::LOGIN_TRIGGER;
use crate::servers::connect_error::ConnectError;
use crate::servers::connection::{self, Connection, QueryError};
use crate::servers::dial::Address;
use crate::servers::session_state;
use crate::session::context::SessionContext;
use crate::session::settings::ClientSettings;
use crate::session::statements::shared::Statement;
use crate::session::statements::signature::Signature;
use crate::session::statements::{SessionStatements, revalidation};
use crate::wire::messages::put_message;

/// Statements are prepared in requests of about this size, which fit into the socket's buffer.
const REQUEST_BYTES: usize = 16 << 10;

/// Why a new backend cannot take the place of the former one.
#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("the settings of its role or database have changed")]
    RoleSettings,
    #[error("the database has {LOGIN_TRIGGER}")]
    LoginTrigger,
    #[error(
        "routines that can change the state of a session have been created, changed or dropped"
    )]
    Routines,
    #[error("the result type of prepared statement \"{0}\" has changed")]
    ResultType(String),
}

/// Opens the backend.
///
/// # Errors
/// The server is unavailable, or [`ConnectError::Settings`] if the session would not be the same there.
pub(crate) async fn open(
    context: &SessionContext,
    settings: &ClientSettings,
    statements: &SessionStatements,
    address: &Rc<Address>,
) -> Result<Box<Connection>, ConnectError> {
    let (servers, baseline) = (&context.worker.servers, &context.baseline);
    let opened =
        connection::open_for(&context.account, address, &baseline.parameters, servers).await;
    servers.note_attempt(address.node, &context.account.user, opened.as_ref().err());
    let mut server = Box::new(opened?.server);
    server.begin_with(&baseline.settings, &servers.settings);
    server.defaults.clone_from(&baseline.defaults);
    match restore(context, settings, statements, &mut server).await {
        Ok(()) => Ok(server),
        Err(Mismatch::Query(error @ QueryError::Broken(_))) => {
            Err(ConnectError::Unreachable { address: address.tcp.clone(), why: error.to_string() })
        }
        Err(mismatch) => Err(ConnectError::Settings {
            why: format!("on node {}: {mismatch}", address.node),
            may_lag: context.cluster().state.borrow().primary != Some(address.node),
        }),
    }
}

async fn restore(
    context: &SessionContext,
    settings: &ClientSettings,
    statements: &SessionStatements,
    server: &mut Connection,
) -> Result<(), Mismatch> {
    let premises = &settings.proof.premises;
    if server.role_settings != premises.role_settings {
        return Err(Mismatch::RoleSettings);
    } else if server.has_login_trigger {
        return Err(Mismatch::LoginTrigger);
    }
    if let Some(digest) = premises.stateful_code {
        let catalog = context.cluster().effects.of(&context.account.database).on(server.node());
        catalog.validate(&context.worker.schema, server, &CancellationToken::new()).await?;
        if catalog.snapshot().catalog.stateful_code() != digest {
            return Err(Mismatch::Routines);
        }
    }
    let interner = &context.worker.servers.settings;
    session_state::restore(server, settings.wanted(), false, interner).await?;
    server.create_placeholders(&settings.placeholders.names).await?;
    let (mut request, mut batch) = (Vec::new(), Vec::new());
    for (name, statement) in statements.named.iter() {
        let body = statement.typed_body(&context.account);
        let body = body.as_deref().unwrap_or(&statement.body);
        if request.len() + body.len() > REQUEST_BYTES {
            prepare(context, server, &mut request, &mut batch).await?;
        }
        put_message(&mut request, b'P', &[name, b"\0", body]);
        if statement.signature(&context.account).is_some() {
            put_message(&mut request, b'D', &[b"S", name, b"\0"]);
            batch.push((&**name, &**statement));
        }
    }
    prepare(context, server, &mut request, &mut batch).await
}

/// Sends and clears a request, and compares the descriptions of the statements in `batch` with their original ones.
async fn prepare(
    context: &SessionContext,
    server: &mut Connection,
    request: &mut Vec<u8>,
    batch: &mut Vec<(&[u8], &Statement)>,
) -> Result<(), Mismatch> {
    if request.is_empty() {
        return Ok(());
    }
    put_message(request, b'S', &[]);
    let (data, mut signatures) = (revalidation::data_identity(context, server), Vec::new());
    let observe = |tag, body: &[u8]| {
        if matches!(tag, b'T' | b'n') {
            signatures.push(Signature::new(&[], body, data.as_deref()));
        }
    };
    server.request_observing(&std::mem::take(request), observe).await?;
    for ((name, statement), actual) in batch.drain(..).zip(signatures) {
        if statement.signature(&context.account).is_some_and(|it| !it.has_result_type_of(&actual)) {
            return Err(Mismatch::ResultType(String::from_utf8_lossy(name).into_owned()));
        }
    }
    Ok(())
}
