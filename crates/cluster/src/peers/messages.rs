//! Length-prefixed JSON messages on a [`PeerStream`].

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use super::PeerStream;

/// How long one side waits for the next message of the other.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(600);

impl PeerStream {
    /// Sends a message.
    pub async fn send_json(&mut self, message: &(impl Serialize + Sync)) -> Result<()> {
        let sent = write_json(&mut self.io, message);
        timeout(MESSAGE_TIMEOUT, sent).await.context("timed out sending a message to the peer")?
    }

    /// Receives a message.
    pub async fn receive_json<T: DeserializeOwned>(&mut self) -> Result<T> {
        let received = read_json(&mut self.io, u32::MAX);
        timeout(MESSAGE_TIMEOUT, received)
            .await
            .context("timed out waiting for a message from the peer")?
    }

    /// Receives a message that the peer sent as `Result<T, String>`.
    pub async fn response<T: DeserializeOwned>(&mut self) -> Result<T> {
        self.receive_json::<Result<T, String>>().await?.map_err(|why| anyhow!(why))
    }
}

/// Writes a message preceded by its length, a little-endian `u32`, and flushes it.
pub async fn write_json(
    io: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> Result<()> {
    let json = serde_json::to_vec(message)?;
    io.write_u32_le(u32::try_from(json.len())?).await?;
    io.write_all(&json).await?;
    Ok(io.flush().await?)
}

/// Reads a message that [`write_json`] wrote, and fails if it is longer than `bytes_max`.
pub async fn read_json<T: DeserializeOwned>(
    io: &mut (impl AsyncRead + Unpin),
    bytes_max: u32,
) -> Result<T> {
    let length = io.read_u32_le().await?;
    ensure!(length <= bytes_max, "a message of {length} bytes exceeds the limit of {bytes_max}");
    // The buffer grows as bytes arrive, so an invalid length alone allocates nothing.
    let mut json = Vec::new();
    let read = io.take(u64::from(length)).read_to_end(&mut json).await?;
    if read < length as usize {
        return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
    }
    Ok(serde_json::from_slice(&json)?)
}
