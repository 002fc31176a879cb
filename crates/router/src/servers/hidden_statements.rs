//! Runs the router's own statements inside a client's transaction, without disturbing the client's unnamed statement,
//! its portals or its implicit transaction.

use std::io;

use bytes::{Bytes, BytesMut};
use synapsedb_pg::wire::backend;

use super::connection::{Connection, next_message, row};
use crate::wire::messages::put_message;

/// The name of the statement and of its portal.
const NAME: &[u8] = b"__synapsedb_hidden";
/// The number of Close messages that are sent for each statement.
const CLOSES: usize = 4;

/// The message that follows the statements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// An implicit transaction stays open. After an error, a Sync is sent too.
    Flush,
    Sync,
}

/// The server's responses to one or more runs.
#[derive(Debug, Default)]
pub(crate) struct Responses {
    /// The last row, in text format.
    pub(crate) row: Vec<Option<String>>,
    /// The body of the last CommandComplete.
    pub(crate) tag: Bytes,
    /// Whether the last ReadyForQuery reported that no transaction is open.
    pub(crate) is_idle: bool,
    /// NoticeResponse messages.
    pub(crate) notices: Vec<u8>,
    /// ParameterStatus and NotificationResponse messages, which belong before the client's ReadyForQuery.
    pub(crate) reports: Vec<u8>,
}

impl Connection {
    /// Runs statements while no response is outstanding, and returns the body of the ErrorResponse if one fails.
    /// `status` is not updated, because the client has not received a ReadyForQuery.
    ///
    /// # Errors
    /// The connection was lost.
    pub(crate) async fn run_hidden(
        &mut self,
        statements: &[&str],
        ending: Ending,
        responses: &mut Responses,
    ) -> io::Result<Option<Bytes>> {
        let mut request = Vec::new();
        let close = |request: &mut Vec<u8>| {
            put_message(request, b'C', &[b"P", NAME, b"\0"]);
            put_message(request, b'C', &[b"S", NAME, b"\0"]);
        };
        for sql in statements {
            // An earlier error may have left the statement and the portal open.
            close(&mut request);
            put_message(&mut request, b'P', &[NAME, b"\0", sql.as_bytes(), b"\0\0\0"]);
            put_message(&mut request, b'B', &[NAME, b"\0", NAME, &[0; 7]]);
            put_message(&mut request, b'E', &[NAME, &[0; 5]]);
            close(&mut request);
        }
        put_message(&mut request, if ending == Ending::Sync { b'S' } else { b'H' }, &[]);
        let closes = (ending == Ending::Flush).then_some(CLOSES * statements.len());
        self.unless_failed(async |server| {
            server.io.say(&request).await?;
            server.read_responses(closes, responses).await
        })
        .await?
    }

    /// Reads up to ReadyForQuery, or until the given number of CloseComplete messages has arrived.
    async fn read_responses(
        &mut self,
        mut closes: Option<usize>,
        responses: &mut Responses,
    ) -> io::Result<Option<Bytes>> {
        let mut buffer = BytesMut::from(std::mem::take(&mut self.inbox).as_slice());
        let mut error = None;
        while closes != Some(0) {
            let (tag, body) = next_message(&mut self.io, &mut buffer, usize::MAX).await?;
            match tag {
                backend::CLOSE_COMPLETE => closes = closes.map(|left| left - 1),
                backend::DATA_ROW => responses.row = row(&body)?,
                backend::COMMAND_COMPLETE => responses.tag = body,
                backend::NOTICE_RESPONSE => put_message(&mut responses.notices, tag, &[&body]),
                backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE => {
                    put_message(&mut responses.reports, tag, &[&body]);
                }
                backend::ERROR_RESPONSE => {
                    self.note_last_words(&body);
                    error = Some(body);
                    if closes.take().is_some() {
                        self.io.say(b"S\0\0\0\x04").await?;
                    }
                }
                backend::READY_FOR_QUERY => {
                    responses.is_idle = body.first() == Some(&b'I');
                    break;
                }
                _ => {}
            }
        }
        self.inbox = buffer.to_vec();
        Ok(error)
    }
}
