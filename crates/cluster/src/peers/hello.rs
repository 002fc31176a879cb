//! The greeting after the TLS handshake, in which each side identifies itself and validates the other.

use std::io;

use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::state::Level;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use uuid::Uuid;

use super::{Shared, frame};
use crate::tls::Refusal;

/// The maximum size of a greeting.
const HELLO_BYTES_MAX: usize = 4096;
/// The service of a connection for calls.
pub(super) const CALLS: &str = "calls";

/// The message with which each side identifies itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Hello {
    /// The oldest supported protocol level. The first release knows only this field, and compares it with its own
    /// level.
    pub(super) protocol: Level,
    /// The sender's protocol level.
    #[serde(default)]
    pub(super) level: Level,
    pub(super) cluster_id: Uuid,
    pub(super) node: u16,
    pub(super) uuid: Uuid,
    pub(super) incarnation: Incarnation,
    /// The restore that created the sender's data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) restored: Option<Uuid>,
    /// The service that the connecting side requests.
    pub(super) service: String,
    /// The connection carries only calls between the data runtimes. Earlier releases serve it like any other.
    #[serde(default)]
    pub(super) is_for_data: bool,
}

/// The accepting side's response to a greeting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum HelloResponse {
    /// The connection is accepted; contains the acceptor's greeting.
    Welcome(Hello),
    /// The connection is refused.
    Refused { reason: String, message: String },
}

impl Shared {
    /// This node's greeting.
    pub(super) fn hello(&self, service: &str) -> Hello {
        Hello {
            protocol: Level::FIRST,
            level: Level::OWN,
            cluster_id: self.identity.cluster_id,
            node: self.identity.node.get(),
            uuid: self.identity.uuid,
            incarnation: self.identity.incarnation,
            restored: self.identity.restored,
            service: service.to_owned(),
            is_for_data: false,
        }
    }

    /// Validates a greeting from the node whose certificate identifies it as `certified`.
    pub(super) fn check_hello(
        &self,
        certified: NodeId,
        hello: &Hello,
    ) -> Result<(), (Refusal, String)> {
        let refuse = |reason, message| Err((reason, message));
        let least = self.levels.lock().agreed;
        if hello.protocol > Level::OWN || hello.level < least {
            let text = format!(
                "the peer supports protocol levels {} to {}, but this node supports {} to {}: upgrade the older agent",
                hello.protocol.0,
                hello.level.0,
                least.0,
                Level::OWN.0
            );
            return refuse(Refusal::OtherProtocol, text);
        }
        if hello.cluster_id != self.identity.cluster_id {
            let (theirs, ours) = (hello.cluster_id, self.identity.cluster_id);
            let text = format!(
                "the peer belongs to cluster {theirs}, but this node belongs to cluster {ours}"
            );
            return refuse(Refusal::OtherCluster, text);
        }
        if hello.restored != self.identity.restored {
            let text = "the peer was not restored together with this node: run the same `synapsedb restore` on \
                        both hosts";
            return refuse(Refusal::OtherCluster, text.to_owned());
        }
        if hello.node != certified.get() {
            let text = format!(
                "the peer claims to be node {}, but its certificate names node {certified}",
                hello.node
            );
            return refuse(Refusal::WrongNode, text);
        }
        if self.link(certified).is_none() {
            let text = format!("node {certified} is not another member of this cluster");
            return refuse(Refusal::UnknownNode, text);
        }
        self.levels.lock().greeted.insert(certified, hello.level);
        Ok(())
    }
}

/// Sends a greeting or its response.
pub(super) async fn send(
    to: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    let mut bytes = length.to_be_bytes().to_vec();
    bytes.extend_from_slice(&json);
    to.write_all(&bytes).await?;
    to.flush().await
}

/// Receives a greeting or its response. Returns `None` if the message is malformed or too long.
pub(super) async fn receive<T: for<'de> Deserialize<'de>>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<T>> {
    match frame::read_block(from, HELLO_BYTES_MAX).await {
        Ok(Some(bytes)) => Ok(serde_json::from_slice(&bytes).ok()),
        Ok(None) => Err(io::ErrorKind::UnexpectedEof.into()),
        Err(error)
            if error.kind() == io::ErrorKind::InvalidData
                && error.get_ref().is_some_and(|inner| !inner.is::<rustls::Error>()) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
