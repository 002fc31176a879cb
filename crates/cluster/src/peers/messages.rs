//! Length-prefixed JSON messages on a [`PeerStream`].

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::PeerStream;

/// How long one side waits for the next message of the other.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(600);

impl PeerStream {
    /// Sends a message.
    pub async fn send_json(&mut self, message: &(impl Serialize + Sync)) -> Result<()> {
        let json = serde_json::to_vec(message)?;
        let sent = async {
            self.io.write_u32_le(u32::try_from(json.len())?).await?;
            self.io.write_all(&json).await?;
            Ok(self.io.flush().await?)
        };
        timeout(MESSAGE_TIMEOUT, sent).await.context("the peer does not read")?
    }

    /// Receives a message.
    pub async fn receive_json<T: DeserializeOwned>(&mut self) -> Result<T> {
        let received = async {
            let length = self.io.read_u32_le().await?;
            let mut json = Vec::new();
            (&mut self.io).take(u64::from(length)).read_to_end(&mut json).await?;
            Ok(serde_json::from_slice(&json)?)
        };
        timeout(MESSAGE_TIMEOUT, received).await.context("the peer does not respond")?
    }

    /// Receives a message that the peer sent as `Result<T, String>`.
    pub async fn response<T: DeserializeOwned>(&mut self) -> Result<T> {
        self.receive_json::<Result<T, String>>().await?.map_err(|why| anyhow!(why))
    }
}
