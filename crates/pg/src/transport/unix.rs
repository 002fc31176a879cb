//! The halves of a Unix socket. Each has its own descriptor, which the runtime polls in one direction only.
//!
//! A server sends a logical replication stream one message at a time. Waking the runtime for each message costs both
//! sides more than the message itself, so a reader that is about to wait anyway can [suspend](UnixReader::rest) the
//! wakeups.

use std::io::{self, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream as Blockable;

use bytes::{Buf, BytesMut};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt as _, Interest};
use tokio::net::UnixStream;

use crate::readiness::watch;

/// The two halves of a socket.
///
/// # Errors
/// The process has no descriptors left.
pub(crate) fn split(stream: UnixStream) -> io::Result<(UnixReader, UnixWriter)> {
    let stream = stream.into_std()?;
    let other = watch(stream.try_clone()?, Interest::WRITABLE)?;
    let reader = UnixReader(Registration::Watched(UnixStream::from_std(stream)?));
    Ok((reader, UnixWriter(other)))
}

/// The reading half.
pub(crate) struct UnixReader(Registration);

enum Registration {
    /// The socket is registered with the runtime.
    Watched(UnixStream),
    /// The socket is deregistered until the next read.
    Resting(Blockable),
    /// Between the two states, or after a failed transition.
    Lost,
}

impl UnixReader {
    /// Reads available data into the spare capacity of `buffer`; returns zero at EOF. Cancel safe.
    pub(super) async fn read(&mut self, buffer: &mut BytesMut) -> io::Result<usize> {
        self.watch()?.read_buf(buffer).await
    }

    /// Suspends wakeups for incoming data until the next read.
    ///
    /// # Errors
    /// The socket cannot be deregistered, and is closed.
    pub(super) fn rest(&mut self) -> io::Result<()> {
        self.0 = match std::mem::replace(&mut self.0, Registration::Lost) {
            Registration::Watched(stream) => Registration::Resting(stream.into_std()?),
            other @ (Registration::Resting(_) | Registration::Lost) => other,
        };
        Ok(())
    }

    fn watch(&mut self) -> io::Result<&mut UnixStream> {
        if let Registration::Resting(_) = self.0
            && let Registration::Resting(stream) =
                std::mem::replace(&mut self.0, Registration::Lost)
        {
            self.0 = Registration::Watched(UnixStream::from_std(stream)?);
        }
        match &mut self.0 {
            Registration::Watched(stream) => Ok(stream),
            Registration::Resting(_) | Registration::Lost => {
                Err(io::Error::new(io::ErrorKind::NotConnected, "the socket was released"))
            }
        }
    }
}

/// The writing half. The server sees EOF when it is dropped.
pub(crate) struct UnixWriter(AsyncFd<Blockable>);

impl UnixWriter {
    /// Writes and removes a prefix of `buffer`; returns zero if the connection accepts no more. Cancel safe.
    pub(super) async fn write(&mut self, buffer: &mut impl Buf) -> io::Result<usize> {
        let bytes = buffer.chunk();
        let write = |socket: &Blockable| (&*socket).write(bytes);
        let written = self.0.async_io(Interest::WRITABLE, write).await?;
        buffer.advance(written);
        Ok(written)
    }

    /// Shuts down the write direction.
    pub(super) fn shutdown(&self) -> io::Result<()> {
        self.0.get_ref().shutdown(Shutdown::Write)
    }
}

impl Drop for UnixWriter {
    fn drop(&mut self) {
        // The reading half may still be open, so closing this descriptor alone would not signal EOF.
        let _ = self.shutdown();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use super::*;
    use tokio::io::AsyncWriteExt as _;

    #[tokio::test]
    async fn data_that_arrives_while_the_reader_is_paused_is_not_lost() {
        let (here, mut there) = UnixStream::pair().unwrap();
        let (mut reader, mut writer) = split(here).unwrap();
        let mut buffer = BytesMut::with_capacity(64);
        reader.rest().unwrap();
        reader.rest().unwrap();
        there.write_all(b"one").await.unwrap();
        assert_eq!(reader.read(&mut buffer).await.unwrap(), 3);
        let waits = tokio::time::timeout(Duration::from_millis(20), reader.read(&mut buffer)).await;
        assert!(waits.is_err());
        there.write_all(b"two").await.unwrap();
        assert_eq!(reader.read(&mut buffer).await.unwrap(), 3);
        assert_eq!(&buffer[..], b"onetwo");
        let mut answer = BytesMut::from(&b"three"[..]);
        assert_eq!(writer.write(&mut answer).await.unwrap(), 5);
        drop(writer);
        let mut all = Vec::new();
        there.read_to_end(&mut all).await.unwrap();
        assert_eq!(all, b"three", "the end is seen although the reader lives");
        drop(there);
        assert_eq!(reader.read(&mut buffer).await.unwrap(), 0);
    }
}
