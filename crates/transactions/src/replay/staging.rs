//! Sends large parts of a statement to the server in chunks, before the statement itself. [`Client`] would copy a
//! large parameter twice, and keep both buffers for the rest of the session.
//!
//! The chunks are transaction-local settings, so a transaction must be open.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use synapsedb_cluster::postgres::as_owner::{Argument, OwnerStatement};
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use tokio_postgres::types::Type;

/// The maximum size of a chunk, and the size from which a value is staged.
pub const CHUNK_BYTES: usize = 256 << 10;

/// The chunks that have been sent for the next statement.
#[derive(Default)]
pub struct StagedChunks {
    sent: i32,
    taken: i32,
}

impl StagedChunks {
    /// Sends a chunk.
    pub async fn push(&mut self, client: &Client, chunk: &str) -> Result<()> {
        self.sent += 1;
        let sql = include_str!("sql/stage_chunk.sql");
        client.query_typed(sql, &[(&self.sent, Type::INT4), (&chunk, Type::TEXT)]).await?;
        Ok(())
    }

    /// An SQL expression for the text that was sent since the last call. It can be evaluated only once.
    pub fn expression(&mut self) -> String {
        let (first, last) = ((self.taken + 1).to_string(), self.sent.to_string());
        self.taken = self.sent;
        let range = [("first", first.as_str()), ("last", last.as_str())];
        format!("({})", quote::fill(include_str!("sql/take_chunks.sql"), &range))
    }
}

/// The large values of one statement, in the order of their placeholders.
#[derive(Default)]
pub struct LargeValues<'a>(Vec<Cow<'a, str>>);

impl<'a> LargeValues<'a> {
    /// The literal for a value, or a placeholder if the value is large. The statement must use it only once.
    pub fn literal(&mut self, text: Option<Cow<'a, str>>) -> String {
        match text {
            Some(text) if text.len() >= CHUNK_BYTES => {
                self.0.push(text);
                format!("${}", self.0.len())
            }
            text => literal(text.as_deref()),
        }
    }

    /// Sends the values, quoted as by [`quote::literal`], and returns an SQL expression for each literal.
    pub async fn stage(&self, client: &Client) -> Result<Vec<String>> {
        self.stage_counting(client, &AtomicU64::default()).await
    }

    /// Like [`LargeValues::stage`], and adds the number of chunks to `progress` as they are sent.
    pub(super) async fn stage_counting(
        &self,
        client: &Client,
        progress: &AtomicU64,
    ) -> Result<Vec<String>> {
        let (mut staged, mut expressions) = (StagedChunks::default(), Vec::new());
        for text in &self.0 {
            staged.push(client, if text.contains('\\') { " E'" } else { "'" }).await?;
            for chunk in chunks(text) {
                staged.push(client, &chunk.replace('\'', "''").replace('\\', "\\\\")).await?;
                progress.fetch_add(1, Ordering::Relaxed);
            }
            staged.push(client, "'").await?;
            expressions.push(staged.expression());
        }
        Ok(expressions)
    }
}

/// A value as an untyped SQL literal.
pub fn literal(value: Option<&str>) -> String {
    value.map_or("NULL".to_owned(), quote::literal)
}

/// The arguments for the placeholders of a statement, from the expressions for staged text.
pub fn arguments(staged: &[String]) -> Vec<Argument<'_>> {
    staged.iter().map(|expression| Argument::Expression(expression.as_str())).collect()
}

/// A statement on `table` whose placeholders stand for staged text.
pub fn statement(table: &str, sql: &str, staged: &[String]) -> OwnerStatement {
    OwnerStatement::with_arguments(table, sql, &arguments(staged))
}

/// Splits a text at character boundaries into chunks of at most [`CHUNK_BYTES`].
pub fn chunks(mut text: &str) -> Vec<&str> {
    let mut chunks = Vec::new();
    while !text.is_empty() {
        let mut end = text.len().min(CHUNK_BYTES);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        let (chunk, rest) = text.split_at(end);
        chunks.push(chunk);
        text = rest;
    }
    chunks
}
