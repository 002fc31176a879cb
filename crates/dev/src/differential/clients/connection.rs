//! One connection of a client, which records what the protocol reveals about its session.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use synapsedb_pg::conn;
use synapsedb_pg::wire::backend::{self, ServerError};
use synapsedb_pg::wire::frontend;

use super::schedule::Message;

const DESCRIBE_UNNAMED_PORTAL: &[u8] = b"D\0\0\0\x06P\0";
/// The bytes that follow a column's name in RowDescription.
const COLUMN_ATTRIBUTE_BYTES: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Idle,
    InTransaction,
    Failed,
}

/// A backend message, without the parts that differ between any two servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Columns(Vec<String>),
    Row(Vec<Option<String>>),
    Tag(String),
    /// The SQLSTATE.
    Error(String),
    Ready(Status),
    CopyData(String),
    /// The type of any other message.
    Other(char),
}

#[derive(Debug, Default)]
pub(super) struct Response {
    pub(super) replies: Vec<Reply>,
    /// The first error. Its message is shown, but not compared.
    pub(super) error: Option<ServerError>,
}

pub(super) struct Connection {
    pub(super) wire: conn::Connection,
    pub(super) status: Status,
    /// The latest ParameterStatus value of each parameter.
    parameters: BTreeMap<String, String>,
    /// The channels and payloads that have not been compared yet.
    notifications: Vec<String>,
}

impl Connection {
    pub(super) fn new(wire: conn::Connection) -> Self {
        let parameters = wire.parameters().clone();
        Self { wire, status: Status::Idle, parameters, notifications: Vec::new() }
    }

    /// Sends the messages together, and reads up to the last ReadyForQuery.
    pub(super) async fn request(&mut self, messages: &[Message]) -> Result<Response> {
        messages.iter().try_for_each(|message| self.encode(message))?;
        self.wire.writer().flush().await?;
        let ends =
            messages.iter().filter(|message| matches!(message, Message::Query(_) | Message::Sync));
        let (mut pending, mut response) = (ends.count(), Response::default());
        while pending > 0 {
            if self.receive(&mut response).await? == backend::READY_FOR_QUERY {
                pending -= 1;
            }
        }
        Ok(response)
    }

    pub(super) fn parameters(&self) -> Vec<String> {
        self.parameters
            .iter()
            .map(|(name, value)| format!("ParameterStatus {name} = {value}"))
            .collect()
    }

    /// Returns the notifications since the last call, after waiting for `count_min` of them.
    pub(super) async fn take_notifications(&mut self, count_min: usize) -> Result<Vec<String>> {
        let mut response = Response::default();
        while self.notifications.len() < count_min {
            self.receive(&mut response).await?;
            ensure!(response.replies.is_empty(), "an idle client received {response:?}");
        }
        Ok(std::mem::take(&mut self.notifications))
    }

    fn encode(&mut self, message: &Message) -> Result<()> {
        let buffer = self.wire.writer().buffer();
        match message {
            Message::Query(sql) => frontend::query(buffer, sql)?,
            Message::Parse { name, sql } => frontend::parse(buffer, name, sql, &[])?,
            Message::Execute { name, parameters } => {
                frontend::bind(buffer, name, parameters.iter().map(|text| Some(text.as_bytes())))?;
                buffer.extend_from_slice(DESCRIBE_UNNAMED_PORTAL);
                frontend::execute(buffer);
            }
            Message::Close(name) => {
                let body = format!("S{name}\0");
                buffer.extend_from_slice(b"C");
                buffer.extend_from_slice(&u32::try_from(4 + body.len())?.to_be_bytes());
                buffer.extend_from_slice(body.as_bytes());
            }
            Message::Sync => frontend::sync(buffer),
        }
        Ok(())
    }

    /// Records one message, and returns its type.
    async fn receive(&mut self, response: &mut Response) -> Result<u8> {
        let (tag, body) = self.wire.reader().next().await?;
        let replies = &mut response.replies;
        match tag {
            backend::NOTICE_RESPONSE => {}
            backend::PARAMETER_STATUS => {
                let (name, value) = backend::parameter_status(&body)?;
                self.parameters.insert(name.to_owned(), value.to_owned());
            }
            backend::NOTIFICATION_RESPONSE => {
                self.notifications.push(escape(body.get(4..).context("malformed notification")?));
            }
            backend::ROW_DESCRIPTION => {
                replies
                    .push(Reply::Columns(column_names(&body).context("malformed RowDescription")?));
            }
            backend::DATA_ROW => {
                let row = backend::Row::parse(&body)?;
                let values = row.values().iter().map(|value| value.as_deref().map(escape));
                replies.push(Reply::Row(values.collect()));
            }
            backend::COMMAND_COMPLETE => replies.push(Reply::Tag(escape(&body))),
            backend::COPY_DATA => replies.push(Reply::CopyData(escape(&body))),
            backend::ERROR_RESPONSE => {
                let error = ServerError::parse(&body);
                if error.is_fatal() {
                    return Err(anyhow::Error::msg(error));
                }
                replies.push(Reply::Error(error.sqlstate.clone()));
                response.error.get_or_insert(error);
            }
            backend::READY_FOR_QUERY => {
                self.status = match body.first() {
                    Some(b'I') => Status::Idle,
                    Some(b'T') => Status::InTransaction,
                    _ => Status::Failed,
                };
                replies.push(Reply::Ready(self.status));
            }
            other => replies.push(Reply::Other(other.into())),
        }
        Ok(tag)
    }
}

fn column_names(body: &[u8]) -> Option<Vec<String>> {
    let (mut rest, mut names) = (body.get(2..)?, Vec::new());
    while let Some(end) = rest.iter().position(|byte| *byte == 0) {
        names.push(escape(&rest[..end]));
        rest = rest.get(end + 1 + COLUMN_ATTRIBUTE_BYTES..)?;
    }
    Some(names)
}

/// Escapes a string, preserving the bytes of any client encoding.
fn escape(bytes: &[u8]) -> String {
    bytes.strip_suffix(b"\0").unwrap_or(bytes).escape_ascii().to_string()
}
