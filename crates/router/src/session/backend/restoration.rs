//! Opens a new backend for a restorable session, and gives it the session's settings and prepared statements.

use std::rc::Rc;

use tokio_util::sync::CancellationToken;

use super::proof::LOGIN_TRIGGER;
use crate::servers::connect_error::ConnectError;
use crate::servers::connection::{self, Connection, QueryError};
use crate::servers::dial::Address;
use crate::servers::session_state;
use crate::session::context::SessionContext;
use crate::session::routing::router_settings::raise;
use crate::session::settings::ClientSettings;
use crate::session::statements::shared::Statement;
use crate::session::statements::signature::Signature;
use crate::session::statements::{SessionStatements, description};
use crate::wire::messages::put_message;

/// Statements are prepared in requests of about this size, which fit into the socket's buffer.
const REQUEST_BYTES: usize = 16 << 10;
/// The approximate size of the messages for one statement, without its text.
const STATEMENT_BYTES: usize = 100;
pub(super) const LOST: &str =
    "the prepared statement is invalid, or has another result type, on the session's new backend";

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
    let (mut batch, mut bytes) = (Vec::new(), 0);
    for (name, statement) in statements.named.iter() {
        if bytes + statement.body.len() > REQUEST_BYTES {
            prepare_or_substitute(context, server, &std::mem::take(&mut batch)).await?;
            bytes = 0;
        }
        batch.push((&**name, &**statement));
        bytes += statement.body.len() + STATEMENT_BYTES;
    }
    Ok(prepare_or_substitute(context, server, &batch).await?)
}

/// Prepares named statements. On a server, one whose tables have changed fails only when it is used, so it must not end
/// the session here. A substitute occupies its name.
async fn prepare_or_substitute(
    context: &SessionContext,
    server: &mut Connection,
    batch: &[(&[u8], &Statement)],
) -> Result<(), QueryError> {
    let are_prepared = batch.is_empty() || prepare(context, server, batch).await?;
    for entry @ (name, statement) in batch {
        let is_lost = !are_prepared && !prepare(context, server, &[*entry]).await?;
        statement.is_lost.set(is_lost);
        if is_lost {
            let (mut request, substitute) =
                (Vec::new(), raise("0A000", LOST, "", "Prepare it again."));
            put_message(&mut request, b'C', &[b"S", name, b"\0"]);
            put_message(&mut request, b'P', &[name, b"\0", substitute.as_bytes(), b"\0\0\0"]);
            put_message(&mut request, b'S', &[]);
            server.request(&request).await?;
        }
    }
    Ok(())
}

/// Returns whether the server has accepted all statements, with their original result types.
async fn prepare(
    context: &SessionContext,
    server: &mut Connection,
    batch: &[(&[u8], &Statement)],
) -> Result<bool, QueryError> {
    let (mut request, mut originals) = (Vec::new(), Vec::new());
    for (name, statement) in batch {
        let body = statement.typed_body(&context.account);
        put_message(&mut request, b'C', &[b"S", name, b"\0"]);
        put_message(&mut request, b'P', &[name, b"\0", body.as_deref().unwrap_or(&statement.body)]);
        if let Some(signature) = statement.signature(&context.account) {
            put_message(&mut request, b'D', &[b"S", name, b"\0"]);
            originals.push(signature);
        }
    }
    put_message(&mut request, b'S', &[]);
    let (data, mut signatures) = (description::data_identity(context, server), Vec::new());
    let observe = |tag, body: &[u8]| {
        if matches!(tag, b'T' | b'n') {
            signatures.push(Signature::new(&[], body, data.as_deref()));
        }
    };
    match server.request_observing(&request, observe).await {
        Ok(_) => Ok(originals.iter().zip(&signatures).all(|(it, new)| it.has_result_type_of(new))),
        Err(QueryError::Refused(_)) => Ok(false),
        Err(broken) => Err(broken),
    }
}
