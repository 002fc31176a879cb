//! Large transactions, which the server streams before they commit (decision 028).
//!
//! Their messages are staged, and replayed at the commit as protocol version 1 would have sent them. The rest of the
//! publisher, the spools and the peers therefore see only committed transactions, in commit order.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::streamed::{Change, Commit, Control, origin_message};
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::this_node::origin::{is_internal, parse_origin_name};

use super::Publisher;
use super::fallback::DecodedTransaction;
use super::staging::{StagedMessages, Staging};
use super::unused_rows::{self, RowUse};

/// How many bytes are replayed before the publisher attends to acknowledgments again.
const REPLAY_BYTES: usize = 256 << 10;
/// How often, and how far apart, the server is polled for the origin of a commit that it is still recording.
const ORIGIN_ATTEMPTS: u32 = 200;
const ORIGIN_RETRY: Duration = Duration::from_millis(5);

/// A streamed transaction must be decoded again without streaming, because its origin is not certain.
#[derive(Debug, thiserror::Error)]
#[error("could not determine the origin of the streamed transaction at {commit_lsn}")]
pub(super) struct UnknownOrigin {
    pub(super) commit_lsn: Lsn,
}

/// A relation message.
#[derive(Clone)]
struct Description {
    /// Orders the messages by their arrival.
    number: u64,
    raw: Bytes,
}

/// A transaction of which blocks have arrived.
#[derive(Default)]
struct Transaction {
    staging: Staging,
    /// The origin, if the stream named one of ours. The transaction is then not published, and its rows in users'
    /// tables are not staged. The stream omits the origin if the first change is not a row.
    internal_origin: Option<String>,
    /// The transaction's relation messages, by offset in `staging`.
    descriptions: BTreeMap<u64, (u32, Description)>,
    /// For each relation, when its rows are needed.
    row_uses: BTreeMap<u32, RowUse>,
}

impl Transaction {
    fn is_unused_row(&self, change: Change<'_>) -> bool {
        let id = unused_rows::relation_of(change.tag, change.body);
        let row_use = id.and_then(|id| self.row_uses.get(&id));
        row_use.is_some_and(|row_use| row_use.is_unused(self.internal_origin.is_some()))
    }
}

/// A committed transaction that is being replayed.
struct Replay {
    before: VecDeque<Bytes>,
    staged: StagedMessages,
    after: VecDeque<Bytes>,
}

/// The streamed transactions of one connection. After a reconnect, the server sends them again.
pub(super) struct StreamedTransactions {
    directory: PathBuf,
    transactions: BTreeMap<u32, Transaction>,
    /// The transaction whose block is arriving.
    block: Option<u32>,
    replay: Option<Replay>,
    /// The latest description of each relation by a committed transaction.
    descriptions: BTreeMap<u32, Description>,
    described: u64,
}

impl StreamedTransactions {
    /// Stages in this directory.
    pub(super) fn new(directory: PathBuf) -> Self {
        let (transactions, descriptions) = Default::default();
        Self { directory, transactions, block: None, replay: None, descriptions, described: 0 }
    }

    /// Whether a replay must finish before the next message of the server is read.
    pub(super) fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Whether a message that starts with these bytes is an unused row; `None` outside a block.
    pub(super) fn is_unused_row(&self, start: &[u8]) -> Option<bool> {
        let transaction = self.transactions.get(&self.block?);
        let change = transaction.zip(Change::decode(start).ok());
        Some(change.is_some_and(|(transaction, change)| transaction.is_unused_row(change)))
    }

    /// Takes a message if it belongs to a streamed transaction.
    fn receive(&mut self, raw: &[u8]) -> Result<MessageKind> {
        match (Control::decode(raw)?, self.block) {
            (None, None) => {
                if let [b'R', body @ ..] = raw {
                    let description = self.describe(body);
                    self.descriptions.insert(relation_id(body), description);
                }
                return Ok(MessageKind::Other);
            }
            (None, Some(xid)) => self.stage(xid, raw)?,
            (Some(Control::Start(xid)), None) => self.block = Some(xid),
            (Some(Control::Stop), Some(_)) => {
                self.block = None;
                return Ok(MessageKind::EndOfBlock);
            }
            (Some(Control::Abort { xid, aborted }), None) if xid == aborted => {
                self.transactions.remove(&xid);
            }
            (Some(Control::Abort { xid, aborted }), None) => {
                if let Some(transaction) = self.transactions.get_mut(&xid) {
                    transaction.staging.roll_back(aborted);
                    transaction.descriptions.split_off(&transaction.staging.len());
                }
            }
            (Some(Control::Commit(commit)), None) => return Ok(MessageKind::Commit(commit)),
            (Some(control), _) => bail!("unexpected message {control:?} in the replication stream"),
        }
        Ok(MessageKind::Staged)
    }

    fn describe(&mut self, body: &[u8]) -> Description {
        self.described += 1;
        Description { number: self.described, raw: [b"R", body].concat().into() }
    }

    fn stage(&mut self, xid: u32, raw: &[u8]) -> Result<()> {
        if raw.first() == Some(&b'O') {
            if let Message::Origin { name, .. } = pgoutput::decode(raw)? {
                let origin = is_internal(name).then(|| name.to_owned());
                self.transactions.entry(xid).or_default().internal_origin = origin;
            }
            return Ok(());
        }
        let change = Change::decode(raw)?;
        let description = (change.tag == b'R').then(|| self.describe(change.body));
        let (transaction, id) =
            (self.transactions.entry(xid).or_default(), relation_id(change.body));
        if let Some(description) = description {
            if let Message::Relation(relation) = pgoutput::decode(&description.raw)? {
                transaction.row_uses.insert(id, RowUse::of(&relation));
            }
            transaction.descriptions.insert(transaction.staging.len(), (id, description));
        } else if transaction.is_unused_row(change) {
            return Ok(());
        }
        transaction.staging.push(change, &self.directory).with_context(|| {
            format!(
                "could not write a large transaction to a temporary file in {}; it stays in the WAL until there is \
                 space",
                self.directory.display()
            )
        })
    }

    /// Starts the replay of a transaction that committed under this origin, with its position there.
    fn start_replay(&mut self, commit: Commit, origin: Option<(Lsn, String)>) -> Result<()> {
        let transaction = self.transactions.remove(&commit.xid).unwrap_or_default();
        let name = origin.as_ref().map(|(_, name)| name);
        if transaction.internal_origin.as_ref().is_some_and(|streamed| Some(streamed) != name) {
            bail!(UnknownOrigin { commit_lsn: commit.commit_lsn });
        }
        let mut before = VecDeque::from([commit.begin_message()]);
        before.extend(origin.map(|(lsn, name)| origin_message(lsn, &name)));
        let mut after = VecDeque::from([commit.commit_message()]);
        // The server does not repeat a description that another transaction has sent in the meantime.
        let descriptions: BTreeMap<_, _> = transaction.descriptions.into_values().collect();
        for (id, description) in descriptions {
            match self.descriptions.get(&id) {
                Some(later) if later.number > description.number => {
                    after.push_back(later.raw.clone());
                }
                _ => drop(self.descriptions.insert(id, description)),
            }
        }
        self.replay = Some(Replay { before, staged: transaction.staging.into_reader(), after });
        Ok(())
    }

    fn next_replayed(&mut self) -> Result<Option<Bytes>> {
        let Some(Replay { before, staged, after }) = &mut self.replay else { return Ok(None) };
        let next = match before.pop_front() {
            Some(message) => Some(message),
            None => staged.next().context("could not read a large transaction's temporary file")?,
        };
        let next = next.or_else(|| after.pop_front());
        if after.is_empty() {
            self.replay = None;
        }
        Ok(next)
    }
}

/// The role of a server message with respect to streamed transactions.
enum MessageKind {
    Staged,
    EndOfBlock,
    Commit(Commit),
    /// The message does not belong to a streamed transaction.
    Other,
}

fn relation_id(body: &[u8]) -> u32 {
    body.first_chunk().map_or(0, |id| u32::from_be_bytes(*id))
}

impl Publisher<'_> {
    /// Handles a message of the server.
    pub(super) async fn receive(&mut self, raw: &Bytes) -> Result<()> {
        match self.streamed.receive(raw)? {
            MessageKind::Other => return self.message(raw).await,
            MessageKind::Staged => self.batcher.count_message(),
            MessageKind::EndOfBlock => self.batcher.reset_messages(),
            MessageKind::Commit(commit) => {
                let origin = Box::pin(self.origin_of(commit)).await?;
                self.streamed.start_replay(commit, origin)?;
                self.recent.node.metrics.streamed_transactions.inc();
            }
        }
        Ok(())
    }

    /// Starts the replay of a transaction that precedes the stream.
    pub(super) fn prepend(&mut self, decoded: DecodedTransaction) -> Result<()> {
        for (lsn, content) in &decoded.range_messages {
            self.endpoint.ranges.message(*lsn, content)?;
        }
        let transaction = Transaction { staging: decoded.messages, ..Transaction::default() };
        self.streamed.transactions.insert(decoded.commit.xid, transaction);
        self.streamed.start_replay(decoded.commit, decoded.origin)
    }

    /// Replays the next part of a committed transaction.
    pub(super) async fn replay(&mut self) -> Result<()> {
        let mut bytes = 0;
        while bytes < REPLAY_BYTES
            && let Some(message) = self.streamed.next_replayed()?
        {
            bytes += message.len();
            self.message(&message).await?;
        }
        self.show()
    }

    /// The position and name of the origin under which a transaction committed, if any.
    async fn origin_of(&mut self, commit: Commit) -> Result<Option<(Lsn, String)>> {
        let unknown = UnknownOrigin { commit_lsn: commit.commit_lsn };
        let (client, xid) =
            (self.relations.session(&self.recent.node).await?, commit.xid.to_string());
        for _ in 0..ORIGIN_ATTEMPTS {
            let row = client.query_one(include_str!("sql/commit_origin.sql"), &[&xid]).await?;
            match (row.get::<_, Option<u32>>(0), row.get::<_, Option<String>>(1)) {
                (None, _) => tokio::time::sleep(ORIGIN_RETRY).await,
                (Some(0), _) => return Ok(None),
                (Some(_), None) => break,
                (Some(_), Some(name)) => {
                    let Some((node, _)) = parse_origin_name(&name) else {
                        return Ok(Some((Lsn::ZERO, name)));
                    };
                    // An applied transaction has its origin's commit time. So does a change that is applied again
                    // later, but its position is then not the next one.
                    let applied = self.recent.history().only_commit_at(node, commit.commit_time);
                    let applied =
                        applied.filter(|applied| applied.lsn > self.position.vector().get(node));
                    return Ok(Some((applied.ok_or(unknown)?.lsn, name)));
                }
            }
        }
        Err(unknown.into())
    }
}
