//! Reads the users' sequences.

use std::collections::BTreeMap;

use anyhow::Result;
use futures_util::future::try_join_all;
use synapsedb_core::link::Sequence;
use synapsedb_pg::client::Client;

use crate::tables::texts;

/// Returns the sequences by their qualified and quoted names.
pub(crate) async fn list(client: &Client) -> Result<BTreeMap<String, Sequence>> {
    let read = async |name: String| {
        let sql = format!(
            "select last_value, is_called, seqincrement, seqmin, seqmax
            from {name} s join pg_sequence on seqrelid = s.tableoid"
        );
        let row = client.query_typed(&sql, &[]).await?.remove(0);
        let (value, is_called, increment) = (row.get(0), row.get(1), row.get(2));
        anyhow::Ok((
            name,
            Sequence { value, is_called, increment, min: row.get(3), max: row.get(4) },
        ))
    };
    let names = texts(client, include_str!("sequences.sql")).await?;
    Ok(try_join_all(names.into_iter().map(read)).await?.into_iter().collect())
}
