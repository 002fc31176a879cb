//! Omits the contents of relations from the responses to `BASE_BACKUP`.
//!
//! An omitted file becomes an empty one whose name ends in its size. WAL replay would fill a missing file with zeros,
//! so the receiver creates a sparse file of that size instead.

use std::collections::BTreeSet;
use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// Separates the name of an omitted file from its size.
pub const OMITTED: &str = ".omitted-";
const BLOCK_BYTES: usize = 512;
/// The maximum message size. The server sends archives and WAL in much smaller messages.
const MESSAGE_BYTES_MAX: u32 = 64 << 20;

/// Relations by the OID of their database and their file node. Each has the form `16384/16402`.
pub type Relations = BTreeSet<String>;

/// Forwards the messages of a server until it closes the connection.
pub(crate) async fn forward(
    mut server: impl AsyncRead + Unpin,
    mut client: impl AsyncWrite + Unpin,
    omitted: &Relations,
) -> io::Result<()> {
    let (mut archive, mut body) = (None, Vec::new());
    while let Ok(tag) = server.read_u8().await {
        let length =
            server.read_u32().await?.checked_sub(4).filter(|length| *length <= MESSAGE_BYTES_MAX);
        body.resize(length.ok_or(io::ErrorKind::InvalidData)? as usize, 0);
        server.read_exact(&mut body).await?;
        match (tag, body.first(), &mut archive) {
            (b'd', Some(b'n'), _) => archive = Some(Archive::default()),
            (b'd', Some(b'm'), _) => archive = None,
            (b'd', Some(b'd'), Some(archive)) => {
                body = archive.filter(&body[1..], omitted, vec![b'd'])?;
                if body.len() == 1 {
                    continue;
                }
            }
            _ => {}
        }
        client
            .write_all(&[&[tag][..], &(body.len() as u32 + 4).to_be_bytes(), &body].concat())
            .await?;
        client.flush().await?;
    }
    client.shutdown().await
}

/// A position in a tar archive.
#[derive(Default)]
struct Archive {
    header: Vec<u8>,
    /// The rest of the current file, including its padding.
    remaining: usize,
    is_omitted: bool,
}

impl Archive {
    fn filter(
        &mut self,
        mut data: &[u8],
        omitted: &Relations,
        mut output: Vec<u8>,
    ) -> io::Result<Vec<u8>> {
        while !data.is_empty() {
            let wanted =
                if self.remaining > 0 { self.remaining } else { BLOCK_BYTES - self.header.len() };
            let (part, rest) = data.split_at(wanted.min(data.len()));
            data = rest;
            if self.remaining > 0 {
                self.remaining -= part.len();
                output.extend_from_slice(if self.is_omitted { &[] } else { part });
                continue;
            }
            self.header.extend_from_slice(part);
            if self.header.len() == BLOCK_BYTES {
                self.start_file(omitted)?;
                output.append(&mut self.header);
            }
        }
        Ok(output)
    }

    fn start_file(&mut self, omitted: &Relations) -> io::Result<()> {
        let mut header = tar::Header::from_byte_slice(&self.header).clone();
        let path = String::from_utf8_lossy(&header.path_bytes()).into_owned();
        // The archive ends with blocks of zeros.
        let size = if path.is_empty() { 0 } else { header.entry_size()? as usize };
        let mut parts = path.rsplit('/');
        let file_node =
            parts.next().and_then(|name| name.split(['.', '_']).next()).unwrap_or_default();
        self.remaining = size.next_multiple_of(BLOCK_BYTES);
        self.is_omitted = size > 0
            && omitted.contains(&format!("{}/{file_node}", parts.next().unwrap_or_default()));
        if self.is_omitted {
            header.set_path(format!("{path}{OMITTED}{size}"))?;
            header.set_size(0);
            header.set_cksum();
            self.header.copy_from_slice(header.as_bytes());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn archive(files: &[(&str, usize)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, size) in files {
            let mut header = tar::Header::new_ustar();
            header.set_size(*size as u64);
            builder.append_data(&mut header, path, &vec![7; *size][..]).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn all_forks_and_segments_are_omitted_wherever_the_messages_end() {
        let kept = [("base/5/171", 700), ("base/6/17", 8192), ("17", 1)];
        let input = archive(&[&[("base/5/17.1", 8192), ("base/5/17_vm", 9)], &kept[..]].concat());
        let omitted = [("base/5/17.1.omitted-8192", 0), ("base/5/17_vm.omitted-9", 0)];
        for length in [1, 511, 512, 5000] {
            let (mut state, relations) = (Archive::default(), ["5/17".to_owned()].into());
            let output = input
                .chunks(length)
                .fold(Vec::new(), |out, data| state.filter(data, &relations, out).unwrap());
            assert!(output == archive(&[&omitted, &kept[..]].concat()), "{length}");
        }
    }
}
