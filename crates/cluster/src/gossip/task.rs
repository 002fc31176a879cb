//! The gossip loop: serves the socket, runs foca's timers and sends heartbeats to all peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use synapsedb_core::ids::NodeId;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::filter::DatagramFilter;
use super::instance::AgentInstance;
use super::message::{Heartbeat, Message};
use super::swim::Swim;
use super::{Config, MemberState, Shared};
use crate::identity::Identity;
use crate::runtime::tasks::Shutdown;
use crate::runtime::tick;
use crate::tls::GossipCipher;

/// How many datagrams are read before timers get their turn.
const READ_BATCH: usize = 512;
/// How many times the goodbye message is sent, because datagrams can be lost.
const GOODBYES: u32 = 3;
/// The pause between two goodbyes.
const GOODBYE_PAUSE: Duration = Duration::from_millis(20);

/// The interval between lookups of the host name of a member that does not respond.
const RESOLVE_SILENT: Duration = Duration::from_secs(1);

type Addresses = Arc<Mutex<BTreeMap<NodeId, SocketAddr>>>;

/// Sends and receives this node's datagrams.
pub struct Task {
    config: Config,
    socket: std::net::UdpSocket,
    shared: Arc<Shared>,
    filter: DatagramFilter,
    swim: Swim,
    addresses: Addresses,
    /// A buffer for the largest possible datagram.
    datagram: Box<[u8]>,
    counter: u64,
    changes: Family<[(&'static str, &'static str); 1], Counter>,
    received: Counter,
}

impl Task {
    pub(super) fn new(
        config: Config,
        identity: Identity,
        socket: std::net::UdpSocket,
        cipher: GossipCipher,
        shared: Arc<Shared>,
        registry: &mut Registry,
    ) -> Self {
        let others = others(&shared).into_iter().collect();
        let filter = DatagramFilter::new(&config, shared.me, others, cipher);
        let start = u64::try_from(unix_us() / 1_000).unwrap_or(0);
        let instance =
            AgentInstance { node: identity.node, incarnation: identity.incarnation, start };
        let (changes, received) = (Family::default(), Counter::default());
        registry.register(
            "synapsedb_gossip_datagrams_dropped",
            "Datagrams that were not of a member, not fresh, repeated or malformed, by reason",
            filter.dropped.clone(),
        );
        registry.register(
            "synapsedb_gossip_changes",
            "Changes of what is believed of a member, by the new state",
            changes.clone(),
        );
        registry.register(
            "synapsedb_gossip_heartbeats_received",
            "Heartbeats of other members that arrived",
            received.clone(),
        );
        let swim = Swim::new(&config, instance);
        let addresses = Addresses::default();
        let datagram = vec![0; usize::from(u16::MAX)].into();
        Self {
            config,
            socket,
            shared,
            filter,
            swim,
            addresses,
            datagram,
            counter: 0,
            changes,
            received,
        }
    }

    #[cfg(test)]
    pub(super) fn swim(&mut self) -> &mut Swim {
        &mut self.swim
    }

    /// Runs gossip until `stop`, then sends the goodbye message.
    ///
    /// # Errors
    /// The socket cannot be used.
    pub async fn run(mut self, stop: Shutdown) -> Result<()> {
        let socket = UdpSocket::from_std(self.socket.try_clone()?)?;
        let looking_up = tokio::spawn(look_up(
            self.shared.clone(),
            self.addresses.clone(),
            Duration::from_millis(self.config.resolve_ms),
            socket.local_addr()?.is_ipv4(),
        ));
        let _looking_up = AbortOnDrop(looking_up);
        let heartbeat = Duration::from_millis(self.config.heartbeat_ms);
        let mut next_heartbeat = Instant::now();
        let mut members = self.shared.addresses.subscribe();
        // The members may have changed since this task was created.
        members.mark_changed();
        loop {
            if members.has_changed().unwrap_or(false) {
                members.mark_unchanged();
                let others = others(&self.shared);
                self.filter.set_others(&others);
                self.addresses.lock().retain(|node, _| others.contains(node));
            }
            // Receive before running timers: after this process was paused, responses that are queued in the socket
            // must not count as missing.
            let has_news = self.receive(&socket);
            let now = Instant::now();
            let has_news = has_news || self.swim.next_timer().is_some_and(|due| due <= now);
            self.run_timers(now);
            let beat = now >= next_heartbeat;
            if beat {
                self.swim.network_delay = *self.shared.network_delay.lock();
                self.send_heartbeats(&socket, now);
                next_heartbeat = tick::after(now, heartbeat);
            }
            self.send_swim(&socket);
            if beat || has_news {
                self.publish(now, beat);
            }
            let wake = self.swim.next_timer().map_or(next_heartbeat, |due| due.min(next_heartbeat));
            tokio::select! {
                () = stop.cancelled() => break,
                () = tokio::time::sleep_until(wake) => {}
                ready = socket.readable() => ready?,
                () = self.shared.news.notified() => next_heartbeat = Instant::now(),
            }
        }
        self.say_goodbye(&socket).await;
        Ok(())
    }

    /// Handles a batch of pending datagrams. Returns whether the state of a member may have changed.
    fn receive(&mut self, socket: &UdpSocket) -> bool {
        let mut has_news = false;
        let mut bytes = std::mem::take(&mut self.datagram);
        for _ in 0..READ_BATCH {
            match socket.try_recv_from(&mut bytes) {
                Ok((length, _)) => has_news |= self.take(&bytes[..length]),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => break,
                // For example, an ICMP error for an earlier datagram. The next datagram may be valid.
                Err(error) => tracing::debug!("gossip: could not receive a datagram: {error}"),
            }
        }
        self.datagram = bytes;
        has_news
    }

    /// Handles one datagram. Returns false if it was dropped or is a heartbeat of a live member, which changes no
    /// state.
    fn take(&mut self, datagram: &[u8]) -> bool {
        let Some((sender, message)) = self.filter.take(datagram, unix_us()) else { return false };
        let state = self.shared.views.borrow().members.get(&sender).map(|member| member.state);
        let is_routine =
            matches!(message, Message::Heartbeat(_)) && state == Some(MemberState::Alive);
        let now = Instant::now();
        match message {
            Message::Swim(bytes) => self.swim.message(&bytes, now),
            Message::Goodbye(instance) => {
                self.shared.with_roster(|roster| roster.said_goodbye(instance));
                self.swim.gone(instance, now);
            }
            Message::Heartbeat(heartbeat) => self.heard(heartbeat, now),
        }
        !is_routine
    }

    fn heard(&mut self, heartbeat: Heartbeat, now: Instant) {
        let me = self.swim.instance();
        if let Some(heard) = heartbeat.hears.get(&self.shared.me) {
            let remembered =
                AgentInstance { incarnation: heard.incarnation, start: heard.start, ..me };
            if remembered.incarnation == me.incarnation && remembered.start > me.start {
                self.swim.outlive(remembered, now);
            }
        }
        let instance = heartbeat.instance;
        if self.shared.with_roster(|roster| roster.heard(now, heartbeat)) {
            self.received.inc();
            self.swim.heard(instance, now);
        }
    }

    fn run_timers(&mut self, now: Instant) {
        let (shared, fresh) = (self.shared.clone(), self.config.fresh());
        let is_fresh = |node| shared.with_roster(|roster| roster.is_fresh(node, now, fresh));
        self.swim.run_timers(now, is_fresh);
    }

    fn send_heartbeats(&mut self, socket: &UdpSocket, now: Instant) {
        self.counter += 1;
        let believed = self.swim.beliefs();
        let said =
            |roster: &mut super::roster::Roster| (roster.facts(), roster.hears(&believed, now));
        let (facts, hears) = self.shared.with_roster(said);
        let heartbeat =
            Heartbeat { instance: self.swim.instance(), counter: self.counter, facts, hears };
        self.send_to_all(socket, &Message::Heartbeat(heartbeat));
    }

    fn send_to_all(&self, socket: &UdpSocket, message: &Message) {
        let Some(datagram) = self.filter.seal(message, unix_us()) else { return };
        for (&node, &address) in &*self.addresses.lock() {
            if node != self.shared.me {
                send(socket, address, &datagram);
            }
        }
    }

    fn send_swim(&mut self, socket: &UdpSocket) {
        while let Some((node, bytes)) = self.swim.next_to_send() {
            let address = self.addresses.lock().get(&node).copied();
            if let Some(address) = address
                && let Some(datagram) = self.filter.seal(&Message::Swim(bytes), unix_us())
            {
                send(socket, address, &datagram);
            }
        }
    }

    fn publish(&mut self, now: Instant, always: bool) {
        let (believed, fresh) = (self.swim.beliefs(), self.config.fresh());
        let (changes, view) = self.shared.with_roster(|roster| {
            let changes = roster.believe(&believed, now, fresh);
            let view = (always || !changes.is_empty()).then(|| roster.view(now));
            (changes, view)
        });
        for (node, state) in changes {
            tracing::info!(%node, state = state.word(), "member state changed");
            self.changes.get_or_create(&[("state", state.word())]).inc();
        }
        if let Some(view) = view {
            self.shared.views.send_replace(Arc::new(view));
        }
    }

    async fn say_goodbye(&mut self, socket: &UdpSocket) {
        let goodbye = Message::Goodbye(self.swim.instance());
        self.swim.leave(Instant::now());
        for _ in 0..GOODBYES {
            self.send_to_all(socket, &goodbye);
            self.send_swim(socket);
            tokio::time::sleep(GOODBYE_PAUSE).await;
        }
    }
}

fn send(socket: &UdpSocket, address: SocketAddr, datagram: &[u8]) {
    // A datagram that the system rejects is treated like any other lost datagram.
    if let Err(error) = socket.try_send_to(datagram, address) {
        tracing::trace!("gossip: could not send a datagram to {address}: {error}");
    }
}

fn others(shared: &Shared) -> BTreeSet<NodeId> {
    shared.addresses.borrow().keys().copied().filter(|&node| node != shared.me).collect()
}

struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Keeps the peers' IP addresses current. A slow lookup of one name does not delay the others.
async fn look_up(shared: Arc<Shared>, addresses: Addresses, interval: Duration, is_ipv4: bool) {
    let mut members = shared.addresses.subscribe();
    loop {
        let known = members.borrow_and_update().clone();
        let mut lookups = tokio::task::JoinSet::new();
        for (node, name) in known {
            lookups.spawn(follow_name(
                shared.clone(),
                addresses.clone(),
                node,
                name,
                interval,
                is_ipv4,
            ));
        }
        if members.changed().await.is_err() {
            return;
        }
    }
}

async fn follow_name(
    shared: Arc<Shared>,
    addresses: Addresses,
    node: NodeId,
    name: String,
    interval: Duration,
    is_ipv4: bool,
) {
    let mut has_failed = false;
    loop {
        // The socket can only send to addresses of its own family.
        let found = tokio::net::lookup_host(name.as_str()).await.and_then(|found| {
            let found = found.min_by_key(|address| address.is_ipv4() != is_ipv4);
            found.ok_or_else(|| std::io::Error::other("the name has no address"))
        });
        match &found {
            Ok(found) => {
                let before = addresses.lock().insert(node, *found);
                if before.is_some_and(|before| before != *found) {
                    tracing::info!(%node, "{name} now resolves to {found}");
                }
            }
            Err(_) if has_failed => {}
            Err(error) => tracing::warn!(%node, "could not resolve {name}: {error}"),
        }
        has_failed = found.is_err();
        let due = Instant::now() + interval;
        loop {
            tick::rest(RESOLVE_SILENT.min(interval)).await;
            if Instant::now() >= due || !receives_heartbeats(&shared, node) {
                break;
            }
        }
    }
}

/// Whether `node` reports that it receives this node's heartbeats. The heartbeats of `node` do not prove that, because
/// they still arrive here after `node` has changed its address.
fn receives_heartbeats(shared: &Shared, node: NodeId) -> bool {
    let view = shared.views.borrow();
    let age_ms = view.members.get(&node).and_then(|member| member.hears.get(&shared.me));
    let limit_ms = view.age_limit_ms(RESOLVE_SILENT.as_millis() as u64);
    node == shared.me || age_ms.is_some_and(|age_ms| *age_ms < limit_ms)
}

/// The wall clock, in microseconds since 1970.
pub(super) fn unix_us() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_micros()).unwrap_or(i64::MAX)
}
