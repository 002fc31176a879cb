//! Detects when replicas have caught up, by a row in the table `mark`.

use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::client::{Server, Session};
use crate::cluster::EQUAL_TIMEOUT;

/// How often a replica is queried. The wait is part of the measured time.
const POLL: Duration = Duration::from_millis(20);

/// The sessions that write and read the row.
pub(super) struct Marker {
    writer: Session,
    readers: Vec<(String, Session)>,
}

impl Marker {
    pub(super) async fn connect(endpoint: &Server, servers: &[Server]) -> Result<Self> {
        let mut readers = Vec::new();
        for server in servers {
            readers.push((server.name.clone(), server.try_session().await?));
        }
        Ok(Self { writer: endpoint.try_session().await?, readers })
    }

    /// Waits until every server shows all rows that have been committed.
    pub(super) async fn await_replicas(&self) -> Result<()> {
        let id = self.writer.rows("insert into mark default values returning id").await?.concat();
        let query = format!("select from mark where id = {id}");
        for (name, session) in &self.readers {
            // The table itself may still be missing.
            let arrival = async {
                while !session.rows(&query).await.is_ok_and(|rows| !rows.is_empty()) {
                    tokio::time::sleep(POLL).await;
                }
            };
            let arrived = tokio::time::timeout(EQUAL_TIMEOUT, arrival).await;
            arrived.map_err(|_| anyhow!("{name} has not caught up"))?;
        }
        Ok(())
    }
}
