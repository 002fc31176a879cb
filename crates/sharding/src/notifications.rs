//! Relays notifications between the nodes, because a transaction can send them on any owner. Each agent listens on its
//! server to the channels of all routers' clients, and the other agents repeat what it receives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use anyhow::Result;
use futures_util::future::join_all;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::quote;
use tokio::sync::{Mutex, mpsc};

use crate::agent::{ATTEMPT, Agent};

/// Takes the channels of the caller's clients.
const LISTEN: &str = "shards.listen";
/// Takes notifications.
const NOTIFY: &str = "shards.notify";
/// How many notifications can wait to be relayed, and how many are sent in one call.
const QUEUE_MAX: usize = 1_000_000;
const BATCH_MAX: usize = 64;

/// A channel and a payload.
type Notification = (String, String);

pub(crate) struct Relay {
    pub(crate) agent: Arc<Agent>,
    /// Whether the last announcement had any channel. It is locked during an announcement.
    has_announced: Mutex<bool>,
    listener: Mutex<Listener>,
    sender: mpsc::Sender<Notification>,
    receiver: Mutex<mpsc::Receiver<Notification>>,
}

#[derive(Default)]
struct Listener {
    wanted: BTreeMap<NodeId, BTreeSet<String>>,
    /// The session and its channels. It also repeats the notifications of other nodes, which it then ignores.
    session: Option<(Client, BTreeSet<String>)>,
}

impl Relay {
    pub(crate) fn serve(agent: &Arc<Agent>) -> Arc<Self> {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let relay = Arc::new(Self {
            agent: agent.clone(),
            has_announced: Mutex::new(!agent.routing.channels.lock().is_empty()),
            listener: Mutex::default(),
            sender,
            receiver: Mutex::new(receiver),
        });
        agent.cluster.peers.serve_json(LISTEN, &relay, async |relay, from, channels| {
            relay.listen(from, channels).await.map_err(|error| format!("{error:#}"))
        });
        agent.cluster.peers.serve_json(NOTIFY, &relay, async |relay, _, batch| {
            relay.repeat(batch).await.map_err(|error| format!("{error:#}"))
        });
        relay
    }

    /// Returns when the owners listen to all registered channels.
    pub(crate) async fn announce_changes(&self) {
        let mut has_announced = self.has_announced.lock().await;
        if self.agent.routing.must_announce.swap(false, Ordering::AcqRel) {
            let channels: BTreeSet<_> = self
                .agent
                .routing
                .channels
                .lock()
                .iter()
                .map(|channel| channel.to_string())
                .collect();
            *has_announced = !channels.is_empty();
            let own = tokio::time::timeout(ATTEMPT, self.listen(self.agent.node, channels.clone()));
            drop(tokio::join!(own, self.call_peers(LISTEN, &channels)));
        }
    }

    /// Never returns.
    pub(crate) async fn run(&self) {
        let forward = async {
            let (mut receiver, mut batch) = (self.receiver.lock().await, Vec::new());
            while receiver.recv_many(&mut batch, BATCH_MAX).await > 0 {
                if self.agent.is_sharded() {
                    self.call_peers(NOTIFY, &batch).await;
                }
                batch.clear();
            }
        };
        // Repeated announcements reach the agents and servers that have restarted.
        let announce = async {
            loop {
                tick::rest(ATTEMPT).await;
                self.agent.routing.channels.lock().retain(|channel| Arc::strong_count(channel) > 1);
                if self.agent.is_sharded() {
                    self.agent
                        .routing
                        .must_announce
                        .fetch_or(*self.has_announced.lock().await, Ordering::AcqRel);
                    self.announce_changes().await;
                }
            }
        };
        tokio::join!(forward, announce);
    }

    async fn call_peers(&self, service: &'static str, request: &(impl serde::Serialize + Sync)) {
        let (peers, state) = (&self.agent.cluster.peers, self.agent.state());
        let mut others = peers.others();
        others.retain(|node| {
            state.is_writer(self.agent.database, *node) || self.agent.is_running(*node)
        });
        join_all(
            others.into_iter().map(|node| peers.call_json::<()>(node, service, request, ATTEMPT)),
        )
        .await;
    }

    async fn listen(&self, node: NodeId, channels: BTreeSet<String>) -> Result<()> {
        let mut listener = self.listener.lock().await;
        listener.wanted.insert(node, channels);
        let wanted: BTreeSet<_> = listener.wanted.values().flatten().cloned().collect();
        let (client, current) = self.session(&mut listener).await?;
        let change = |channel: &String| {
            format!(
                "{}listen {};",
                if wanted.contains(channel) { "" } else { "un" },
                quote::ident(channel)
            )
        };
        let sql: String = wanted.symmetric_difference(current).map(change).collect();
        client.batch_execute(&sql).await?;
        *current = wanted;
        Ok(())
    }

    async fn repeat(&self, batch: Vec<Notification>) -> Result<()> {
        // One transaction would merge equal notifications.
        let notify = |(channel, payload): &Notification| {
            format!("begin; notify {}, {}; commit;", quote::ident(channel), quote::literal(payload))
        };
        let (sql, mut listener) =
            (batch.iter().map(notify).collect::<String>(), self.listener.lock().await);
        let result = self.session(&mut listener).await?.0.batch_execute(&sql).await;
        listener.session.take_if(|_| result.is_err());
        Ok(result?)
    }

    async fn session<'a>(
        &self,
        listener: &'a mut Listener,
    ) -> Result<&'a mut (Client, BTreeSet<String>)> {
        if let Some(session) = listener.session.take().filter(|(client, _)| !client.is_closed()) {
            return Ok(listener.session.insert(session));
        }
        let pid = Arc::new(AtomicI32::new(0));
        let (own, sender) = (pid.clone(), self.sender.clone());
        let receive: client::Listener = Box::new(move |one| {
            if one.process_id() != own.load(Ordering::Acquire)
                && sender.try_send((one.channel().to_owned(), one.payload().to_owned())).is_err()
            {
                tracing::warn!(
                    channel = one.channel(),
                    "could not relay a notification: the queue is full"
                );
            }
        });
        let client =
            client::connect_listening(&self.agent.server.named("synapsedb notifications"), receive)
                .await?;
        pid.store(
            client.query_one("select pg_backend_pid()", &[]).await?.get(0),
            Ordering::Release,
        );
        Ok(listener.session.insert((client, BTreeSet::new())))
    }
}
