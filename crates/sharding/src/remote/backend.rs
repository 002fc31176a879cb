//! The server's side of PostgreSQL's protocol, as far as `synapsedb.call_agent()` needs it: one request per connection.

use anyhow::Result;
use bytes::{BufMut as _, BytesMut};
use serde::Deserialize;
use synapsedb_pg::wire::{backend, startup};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::protocol::Failure;

/// The RowDescription of one column of type `text`.
const COLUMNS: &[u8] = b"\0\x01value\0\0\0\0\0\0\0\0\0\0\x19\xff\xff\xff\xff\xff\xff\0\0";

/// The text of the backend's Query.
#[derive(Deserialize)]
pub(super) struct Request {
    /// The branch to start; `None` to fetch the rows of the last one.
    pub(super) branch: Option<String>,
    /// Identifies the function call that starts a branch and may fetch its rows.
    pub(super) reader: Option<String>,
    pub(super) shards: i64,
    pub(super) pid: i32,
    pub(super) is_repeatable: bool,
}

pub(super) struct Backend {
    socket: UnixStream,
    output: BytesMut,
}

impl Backend {
    pub(super) async fn accept(socket: UnixStream) -> Result<(Self, Request)> {
        let mut this = Self { socket, output: BytesMut::new() };
        this.read_body().await?;
        startup::authentication_ok(&mut this.output);
        startup::parameter_status(&mut this.output, "client_encoding", "UTF8");
        startup::ready_for_query(&mut this.output, b'I');
        this.socket.write_all_buf(&mut this.output).await?;
        this.socket.read_u8().await?;
        let query = this.read_body().await?;
        this.put(backend::ROW_DESCRIPTION, &[COLUMNS]);
        Ok((this, serde_json::from_slice(query.strip_suffix(b"\0").unwrap_or(&query))?))
    }

    pub(super) async fn send(&mut self, rows: &[String]) -> Result<()> {
        for row in rows {
            self.put(
                backend::DATA_ROW,
                &[&1_u16.to_be_bytes(), &(row.len() as u32).to_be_bytes(), row.as_bytes()],
            );
        }
        Ok(self.socket.write_all_buf(&mut self.output).await?)
    }

    pub(super) async fn finish(mut self, result: Result<(), Failure>) -> Result<()> {
        match result {
            Ok(()) => self.put(backend::COMMAND_COMPLETE, &[b"SELECT\0"]),
            Err(Failure { sqlstate, message }) => {
                startup::error_response(&mut self.output, "ERROR", &sqlstate, &message, None, None)
            }
        }
        startup::ready_for_query(&mut self.output, b'I');
        self.send(&[]).await?;
        // libpq reports a connection that is closed before its Terminate message.
        self.socket.read_u8().await?;
        Ok(())
    }

    async fn read_body(&mut self) -> Result<Vec<u8>> {
        let mut body = vec![0; self.socket.read_u32().await?.saturating_sub(4) as usize];
        self.socket.read_exact(&mut body).await?;
        Ok(body)
    }

    fn put(&mut self, tag: u8, parts: &[&[u8]]) {
        self.output.put_u8(tag);
        self.output.put_u32(4 + parts.iter().map(|part| part.len() as u32).sum::<u32>());
        parts.iter().for_each(|part| self.output.put_slice(part));
    }
}
