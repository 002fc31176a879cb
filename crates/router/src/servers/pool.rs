//! The pool of server connections for one role, database and node. Clients with the same startup packet
//! are served in order of arrival.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Notify};

use super::Servers;
use super::account::Account;
use super::baseline::Baseline;
use super::connect_error::ConnectError;
use super::connection::{self, Connection};
use super::dial::Address;
use super::isolation::Claim;
use super::lock_waits;
use super::queue::{Queue, Waiter};
use super::role_defaults;
use super::shared_listener::SharedListener;
use super::slots::Slots;

/// How often the timeouts of waiting clients are checked.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);
/// How long a pool stays below its size after the server has refused a connection.
const BACKOFF: Duration = Duration::from_secs(1);
/// How often each connection may go to a later client before a connection is replaced for the first waiting client.
const OVERTAKES_MAX: usize = 2;
/// The longest interval between checks for lock waits, which become rarer while they find none.
const LOCK_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// The counters of a pool, for monitoring.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Connections to the server, including those being opened.
    pub(crate) open: usize,
    pub(crate) idle: usize,
    pub(crate) connecting: usize,
    /// Clients that wait for a connection.
    pub(crate) waiting: usize,
}

/// The server connections for one role, database and node.
pub(crate) struct Pool {
    servers: Weak<Servers>,
    account: Weak<Account>,
    pub(crate) address: Rc<Address>,
    #[expect(clippy::vec_box, reason = "a connection goes to and from clients as its box")]
    idle: RefCell<Vec<Box<Connection>>>,
    slots: Slots,
    /// The baselines of the connections that are being opened.
    connecting: RefCell<Vec<Rc<Baseline>>>,
    /// The baseline of the latest new startup packet.
    latest: RefCell<Option<Rc<Baseline>>>,
    waiting: Queue,
    /// A task is monitoring the waiting clients.
    watched: Cell<bool>,
    /// Connections opened before this time are not reused.
    opened_after: Cell<Option<Instant>>,
    /// The maximum age of a connection; zero for no limit.
    lifetime: Cell<Duration>,
    /// Enlarges the pool while new connections keep ending up in lock waits, so that the queue drains faster.
    extra_size: Cell<usize>,
    /// A lower size, and the start of the [`BACKOFF`] during which it applies.
    reduced_size: Cell<Option<(usize, Instant)>>,
    /// This worker's transactions on the node, across all its pools.
    pub(crate) lent: Rc<Cell<u64>>,
    /// The shared listener of the pool's clients.
    listener: Mutex<Option<Rc<SharedListener>>>,
    /// A pool of one connection for brief requests, which exists after this pool has stalled.
    reserve: RefCell<Option<Rc<Pool>>>,
    is_reserve: bool,
    stalled: Notify,
}

/// The reason for opening a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// A client is waiting for the connection.
    Waited,
    /// In advance, for future clients.
    Ahead,
}

/// Why a client could not get a connection from a pool.
#[derive(Debug)]
pub(crate) enum CheckoutError {
    /// The server could not be reached, or refused.
    Connect(ConnectError),
    /// All connections were in use for too long.
    Timeout { waited: Duration, size: usize },
    /// All connections were in use for the client's `statement_timeout`.
    StatementTimeout,
}

/// The maximum age of the connections in a worker's pools.
fn lifetime(servers: &Servers) -> Duration {
    Duration::from_millis(servers.config().server_lifetime_ms)
}

impl Pool {
    pub(crate) fn new(servers: &Rc<Servers>, account: &Rc<Account>, address: Rc<Address>) -> Self {
        Self {
            servers: Rc::downgrade(servers),
            account: Rc::downgrade(account),
            idle: RefCell::default(),
            slots: Slots::default(),
            connecting: RefCell::default(),
            latest: RefCell::default(),
            waiting: Queue::default(),
            watched: Cell::new(false),
            opened_after: Cell::new(None),
            lifetime: Cell::new(lifetime(servers)),
            extra_size: Cell::new(0),
            reduced_size: Cell::new(None),
            lent: servers.lent(address.node),
            listener: Mutex::default(),
            reserve: RefCell::default(),
            is_reserve: false,
            stalled: Notify::new(),
            address,
        }
    }

    /// The most suitable idle connection; `None` if there is none, or other clients are waiting.
    pub(crate) fn take(&self, claim: &Claim) -> Option<Box<Connection>> {
        if !self.waiting.is_empty() {
            return None;
        }
        self.take_idle(claim)
    }

    fn take_idle(&self, claim: &Claim) -> Option<Box<Connection>> {
        let mut idle = self.idle.borrow_mut();
        loop {
            let acceptable = idle.iter().enumerate().filter(|(_, server)| claim.accepts(server));
            let (at, _) = acceptable.min_by_key(|(at, server)| {
                // A recent backend has warm caches, but its settings are the most likely to be wanted again.
                let prefers_recent = server.is_as(&claim.wanted, claim.guarded);
                (claim.cost(server), if prefers_recent { idle.len() - at } else { *at })
            })?;
            let mut server = idle.remove(at);
            // Input on an idle connection usually means that the server has closed it.
            if !server.io.has_news() {
                return Some(server);
            }
        }
    }

    /// Makes the idle connection with the sequence values of `owner` the next one to be taken.
    pub(crate) fn prefer(&self, owner: &Rc<()>) {
        let mut idle = self.idle.borrow_mut();
        let mut residues = idle.iter().map(|server| server.residue.as_ref());
        if let Some(at) =
            residues.position(|one| one.is_some_and(|one| Rc::ptr_eq(&one.owner, owner)))
        {
            idle[at..].rotate_left(1);
        }
    }

    /// Excludes a connection that a pinned session keeps from the pool's size.
    pub(crate) fn exempt(self: &Rc<Self>, server: &Connection) {
        if let Some(slot) = &server.slot {
            self.slots.exempt(slot);
            self.serve_waiting();
        }
    }

    /// Waits for a connection.
    pub(crate) async fn wait(
        self: &Rc<Self>,
        claim: &Claim,
        timeout: Duration,
    ) -> Result<Box<Connection>, CheckoutError> {
        let waiter = self.waiting.push(claim.clone(), timeout);
        let _place = QueueGuard { pool: self, waiter: &waiter };
        self.serve_waiting();
        self.watch();
        poll_fn(|cx| waiter.poll_grant(cx)).await
    }

    /// Like [`wait`](Self::wait) for a request that leaves no transaction open, and also returns the connection's pool.
    ///
    /// The thread that waits for the response may be the one that must end the transactions on all connections. The
    /// reserve therefore serves the request if no connection returns.
    pub(crate) async fn wait_briefly(
        self: &Rc<Self>,
        claim: &Claim,
        timeout: Duration,
    ) -> Result<(Box<Connection>, Rc<Self>), CheckoutError> {
        let from_reserve = async {
            if self.reserve.borrow().is_none() || !self.is_stalled() {
                self.stalled.notified().await;
            }
            let (servers, account) = (self.servers.upgrade()?, self.account.upgrade()?);
            let reserve = Rc::clone(self.reserve.borrow_mut().get_or_insert_with(|| {
                let pool = Self::new(&servers, &account, Rc::clone(&self.address));
                Rc::new(Self { is_reserve: true, ..pool })
            }));
            Some((reserve.wait(claim, timeout).await.ok()?, reserve))
        };
        tokio::select! {
            biased;
            server = self.wait(claim, timeout) => Ok((server?, Rc::clone(self))),
            Some(found) = from_reserve => Ok(found),
        }
    }

    pub(crate) fn is_reserve(&self) -> bool {
        self.is_reserve
    }

    /// Whether all connections are in use, and none has returned for an interval.
    fn is_stalled(&self) -> bool {
        self.idle.borrow().is_empty()
            && self.slots.held_for(WATCH_INTERVAL).len() >= self.size_max()
    }

    /// Releases a checked-out connection that is idle and outside a transaction.
    pub(crate) fn give_back(self: &Rc<Self>, server: Box<Connection>) {
        self.give_back_at(server, Instant::now());
    }

    /// Like [`give_back`](Self::give_back), for a caller that already has the current time `now`.
    pub(crate) fn give_back_at(self: &Rc<Self>, mut server: Box<Connection>, now: Instant) {
        if let Some(slot) = &server.slot {
            slot.note_return(server.cancel.pid(), now);
        }
        server.is_cut |= server.trailing_call.is_some();
        if server.cancel.is_pending() {
            self.keep_apart(server);
            return;
        }
        server.used = now;
        if server.is_cut || self.is_worn_out(&server, now) {
            return self.close(server);
        }
        self.idle.borrow_mut().push(server);
        self.close_surplus();
        self.serve_waiting();
    }

    /// Withholds a connection from all clients until the cancel requests in flight for it have arrived.
    fn keep_apart(self: &Rc<Self>, server: Box<Connection>) {
        let Some(servers) = self.servers.upgrade() else { return };
        let pool = Rc::clone(self);
        servers.events.spawn(async move {
            match server.cancel.settle().await {
                true => pool.give_back(server),
                false => pool.close(server),
            }
        });
    }

    /// Starts one task for all waiting clients, because a timer for each would cost more than most waits.
    fn watch(self: &Rc<Self>) {
        let Some(servers) = self.servers.upgrade().filter(|_| !self.watched.replace(true)) else {
            return;
        };
        let pool = Rc::clone(self);
        servers.events.spawn(async move {
            let timeouts = async {
                // Keep watching after clients with a short timeout have left: their retries need the check for lock
                // waits.
                let mut until = Instant::now();
                while !pool.waiting.is_empty() || Instant::now() < until {
                    tokio::time::sleep(WATCH_INTERVAL).await;
                    pool.serve_waiting();
                    if pool.is_stalled() {
                        pool.stalled.notify_waiters();
                    }
                    let waiting = pool.waiting.len();
                    pool.expire_waits();
                    if pool.waiting.len() < waiting {
                        until = Instant::now() + LOCK_CHECK_INTERVAL_MAX;
                    }
                }
            };
            tokio::select! {
                () = timeouts => {}
                () = pool.exempt_lock_waiters() => {}
            }
            pool.extra_size.set(0);
            pool.watched.set(false);
        });
    }

    fn expire_waits(&self) {
        let (now, mut connecting) = (Instant::now(), self.connecting.borrow().clone());
        self.waiting.fail(|waiter| {
            let (waited, Claim { baseline, wanted, .. }) = (now - waiter.since, &waiter.claim);
            // On a direct connection, `statement_timeout` does not include the login either.
            let is_late = !reserve(&mut connecting, waiter)
                && baseline.statement_timeout(wanted).is_some_and(|timeout| waited >= timeout);
            match waited >= waiter.timeout {
                true => Some(CheckoutError::Timeout { waited, size: self.size_max() }),
                false => is_late.then_some(CheckoutError::StatementTimeout),
            }
        });
    }

    /// Repeatedly exempts the connections that wait for locks from the pool's size.
    async fn exempt_lock_waiters(self: &Rc<Self>) {
        let (Some(servers), Some(account)) = (self.servers.upgrade(), self.account.upgrade())
        else {
            return;
        };
        let mut interval = lock_waits::WAIT_MIN;
        loop {
            tokio::time::sleep(interval).await;
            let held = || self.slots.held_for(lock_waits::WAIT_MIN).into_iter();
            let pids = Vec::from_iter(held().map(|(pid, _)| pid));
            let is_full = self.slots.shared() >= self.size_max() && self.idle.borrow().is_empty();
            if pids.is_empty() || !is_full {
                self.extra_size.update(|extra| extra / 2);
                continue;
            }
            let blocked =
                Box::pin(lock_waits::find(&servers, &account, &self.address, &pids)).await;
            let blocked = blocked.unwrap_or_else(|error| {
                tracing::debug!("could not check a full pool for lock waits: {error:#}");
                Vec::new()
            });
            held()
                .filter(|(pid, _)| blocked.contains(pid))
                .for_each(|(_, slot)| self.slots.exempt(&slot));
            self.extra_size.set(blocked.len());
            self.serve_waiting();
            interval = match blocked.is_empty() {
                true => LOCK_CHECK_INTERVAL_MAX.min(2 * interval),
                false => lock_waits::WAIT_MIN,
            };
        }
    }

    /// Closes a connection that was checked out.
    pub(crate) fn close(self: &Rc<Self>, server: Box<Connection>) {
        drop(server);
        self.serve_waiting();
    }

    /// Adds the connection with which a login has validated a new startup packet.
    pub(crate) fn adopt(self: &Rc<Self>, mut server: Box<Connection>, baseline: &Rc<Baseline>) {
        server.slot = Some(self.slots.add());
        self.latest.replace(Some(Rc::clone(baseline)));
        self.give_back(server);
    }

    /// Assigns idle connections to waiting clients, and opens connections for the others as far as the size allows.
    pub(crate) fn serve_waiting(self: &Rc<Self>) {
        if self.waiting.is_empty() {
            return;
        }
        self.assign_idle();
        let mut connecting = self.connecting.borrow().clone();
        for waiter in (0..).map_while(|position| self.waiting.get(position)) {
            if !reserve(&mut connecting, &waiter) && !self.connect_for(&waiter.claim) {
                break;
            }
        }
    }

    /// Assigns idle connections. Replacing one is expensive, so a client that can use it may overtake those that
    /// cannot.
    fn assign_idle(&self) {
        let (mut position, mut passed) = (0, None::<Rc<Waiter>>);
        let mut connecting = self.connecting.borrow().clone();
        while !self.idle.borrow().is_empty()
            && let Some(waiter) = self.waiting.get(position)
        {
            if let Some(server) = self.take_idle(&waiter.claim) {
                self.waiting.serve(position, server);
                passed.iter().for_each(|first| first.overtaken.update(|count| count + 1));
                continue;
            }
            if passed.is_none() && !reserve(&mut connecting, &waiter) {
                if waiter.overtaken.get() >= OVERTAKES_MAX * self.size_max() {
                    return;
                }
                passed = Some(waiter);
            }
            position += 1;
        }
    }

    /// Opens a connection for a client, if necessary in place of an idle one. Returns false if the pool is full.
    fn connect_for(self: &Rc<Self>, claim: &Claim) -> bool {
        let Some(servers) = self.servers.upgrade() else { return false };
        let (packet, mut baseline) = (&claim.baseline.packet, Rc::clone(&claim.baseline));
        self.idle.borrow_mut().retain(|server| !server.usage.is_orphaned());
        if self.slots.shared() >= self.size_max() {
            let Some(old) = self.take_oldest() else { return false };
            if old.packet.is_like(packet) && !old.packet.serves(packet) {
                // Otherwise clients with different names would keep replacing each other's connections.
                baseline = baseline.without_application(&servers.settings);
            }
        }
        self.connect(baseline, Purpose::Waited);
        true
    }

    fn take_oldest(&self) -> Option<Box<Connection>> {
        let mut idle = self.idle.borrow_mut();
        (!idle.is_empty()).then(|| idle.remove(0))
    }

    /// Opens connections up to this number, with the startup packet of a recent client.
    pub(crate) fn fill(self: &Rc<Self>, least: usize) {
        let (Some(servers), Some(account)) = (self.servers.upgrade(), self.account.upgrade())
        else {
            return;
        };
        for _ in self.slots.open()..least.min(self.size_max()) {
            let baseline =
                match account.pools().iter().find_map(|pool| pool.latest.borrow().clone()) {
                    Some(latest) => latest.without_application(&servers.settings),
                    None => Baseline::plain(&servers, &account),
                };
            self.connect(baseline, Purpose::Ahead);
        }
    }

    /// Opens a connection to test the server, if necessary in place of an idle one. Returns false if all are in use.
    pub(crate) fn probe(self: &Rc<Self>) -> bool {
        if self.slots.open() >= self.size_max() {
            drop(self.take_oldest());
        }
        let before = self.slots.open();
        self.fill(before + 1);
        self.slots.open() > before
    }

    /// Opens a connection with this startup packet, for the first waiting client that can use it.
    fn connect(self: &Rc<Self>, baseline: Rc<Baseline>, purpose: Purpose) {
        let (Some(servers), Some(account)) = (self.servers.upgrade(), self.account.upgrade())
        else {
            return;
        };
        self.connecting.borrow_mut().push(Rc::clone(&baseline));
        let (pool, events, slot) = (Rc::clone(self), Rc::clone(&servers.events), self.slots.add());
        events.spawn(async move {
            let opened = pool.open(&account, &baseline, &servers).await;
            remove_first(&mut pool.connecting.borrow_mut(), |other| Rc::ptr_eq(other, &baseline));
            match opened {
                Ok(mut server) => {
                    servers.reached(pool.address.node);
                    server.slot = Some(slot);
                    server.begin_with(&baseline.settings, &servers.settings);
                    pool.give_back(Box::new(server));
                }
                Err(error) => {
                    drop(slot);
                    servers.failed_to_reach(pool.address.node, &error);
                    if error.is_passing() && pool.has_established() {
                        pool.reduce_size(pool.slots.shared());
                    }
                    match purpose {
                        Purpose::Waited => {
                            servers.make_room(&account.user, &error);
                            pool.fail(&baseline, &error);
                        }
                        Purpose::Ahead if matches!(error, ConnectError::Refused { .. }) => {
                            account.cool()
                        }
                        Purpose::Ahead => {}
                    }
                    pool.serve_waiting();
                }
            }
        });
    }

    async fn open(
        &self,
        account: &Account,
        baseline: &Baseline,
        servers: &Servers,
    ) -> Result<Connection, ConnectError> {
        let opened = connection::open_for(account, &self.address, &baseline.parameters, servers);
        let mut server = opened.await?.server;
        role_defaults::read(&mut server, servers).await.map_err(|error| {
            ConnectError::Unreachable { address: self.address.tcp.clone(), why: error.to_string() }
        })?;
        Ok(server)
    }

    /// Reports a failed attempt to the clients that it concerns, unless they can wait for other connections.
    fn fail(&self, baseline: &Baseline, error: &ConnectError) {
        if error.is_passing() && self.has_established() {
            return;
        }
        self.waiting.fail(|waiter| {
            (error.is_passing() || baseline.packet.serves(&waiter.claim.baseline.packet))
                .then(|| CheckoutError::Connect(error.clone()))
        });
    }

    /// Frees connections for other pools on a full server. A busy pool has no idle ones, and shrinks by a quarter.
    pub(crate) fn make_room(self: &Rc<Self>) {
        self.close_idle();
        let established = self.slots.shared() - self.connecting.borrow().len();
        let is_shrinking =
            self.reduced_size.get().is_some_and(|(_, since)| since.elapsed() < WATCH_INTERVAL);
        if established > 1 && !is_shrinking {
            self.reduce_size(established * 3 / 4);
        }
    }

    fn has_established(&self) -> bool {
        self.slots.shared() > self.connecting.borrow().len()
    }

    fn reduce_size(&self, size: usize) {
        self.reduced_size.set(Some((size.min(self.size_max()), Instant::now())));
    }

    fn size_max(&self) -> usize {
        match self.reduced_size.get() {
            Some((size, since)) if since.elapsed() < BACKOFF => return size,
            Some(_) | None => self.reduced_size.set(None),
        }
        let account = self.account.upgrade().filter(|_| !self.is_reserve);
        let size = account.map_or(1, |account| account.pooling.get().size);
        self.servers.upgrade().map_or(1, |servers| servers.part_of(size).max(1))
            + self.extra_size.get()
    }

    fn close_surplus(&self) {
        while self.slots.shared() > self.size_max() && self.take_oldest().is_some() {}
    }

    /// Applies a new configuration.
    pub(crate) fn fit(self: &Rc<Self>) {
        if let Some(servers) = self.servers.upgrade() {
            self.lifetime.set(lifetime(&servers));
        }
        self.close_surplus();
        self.serve_waiting();
    }

    fn is_worn_out(&self, server: &Connection, now: Instant) -> bool {
        let lifetime = self.lifetime.get();
        (!lifetime.is_zero() && now.saturating_duration_since(server.opened) >= lifetime)
            || self.opened_after.get().is_some_and(|after| server.opened <= after)
    }

    /// Closes connections that have been idle for too long (keeping at least `least`), are too old, or were terminated.
    pub(crate) fn sweep(self: &Rc<Self>, idle_max: Duration, least: usize) {
        let mut spare = self.slots.open().saturating_sub(least);
        let now = Instant::now();
        let keep = |server: &mut Box<Connection>| {
            if self.is_worn_out(server, now) || server.usage.is_orphaned() || server.io.has_news() {
                return false;
            }
            let unused = !idle_max.is_zero() && server.used.elapsed() >= idle_max && spare > 0;
            spare -= usize::from(unused);
            !unused
        };
        self.idle.borrow_mut().retain_mut(keep);
        self.reserve.borrow_mut().take_if(|reserve| Rc::strong_count(reserve) == 1);
        self.serve_waiting();
    }

    /// Closes all idle connections, and the checked-out ones when they are released.
    pub(crate) fn renew(self: &Rc<Self>) {
        self.opened_after.set(Some(Instant::now()));
        self.reserve.borrow().iter().for_each(Self::renew);
        self.sweep(Duration::ZERO, 0);
    }

    /// Closes the idle connections.
    pub(crate) fn close_idle(self: &Rc<Self>) {
        self.idle.borrow_mut().clear();
        self.reserve.borrow().iter().for_each(Self::close_idle);
        self.sweep_listener();
        self.serve_waiting();
    }

    /// Visits the idle connections.
    pub(crate) fn each_idle(&self, mut look: impl FnMut(&Connection)) {
        for pool in [self].into_iter().chain(self.reserve.borrow().as_deref()) {
            pool.idle.borrow().iter().for_each(|server| look(server));
        }
    }

    /// The shared listener, opened if there is none.
    ///
    /// # Errors
    /// The server cannot be reached, or refuses.
    pub(crate) async fn listener(
        &self,
        servers: &Rc<Servers>,
        account: &Rc<Account>,
    ) -> Result<Rc<SharedListener>, ConnectError> {
        // Concurrent callers wait until it is open.
        let mut listener = self.listener.lock().await;
        if let Some(listener) = listener.as_ref().filter(|listener| !listener.is_lost()) {
            return Ok(Rc::clone(listener));
        }
        let opened = SharedListener::open(servers, account, self).await?;
        Ok(Rc::clone(listener.insert(opened)))
    }

    /// Closes the shared listener if it has no subscribers.
    pub(crate) fn sweep_listener(&self) {
        if let Ok(mut listener) = self.listener.try_lock() {
            listener.take_if(|listener| listener.is_idle() && Rc::strong_count(listener) == 1);
        }
    }

    /// Visits the shared listener.
    pub(crate) fn see_listener<T>(&self, look: impl FnOnce(&SharedListener) -> T) -> Option<T> {
        let listener = self.listener.try_lock().ok()?;
        listener.as_ref().filter(|listener| !listener.is_lost()).map(|listener| look(listener))
    }

    pub(crate) fn counts(&self) -> Counts {
        let reserve = self.reserve.borrow().as_deref().map(Self::counts).unwrap_or_default();
        Counts {
            open: self.slots.open() + reserve.open,
            idle: self.idle.borrow().len() + reserve.idle,
            connecting: self.connecting.borrow().len() + reserve.connecting,
            waiting: self.waiting.len(),
        }
    }
}

/// Reserves one of the connections that are being opened for a client. Returns whether one is suitable.
fn reserve(connecting: &mut Vec<Rc<Baseline>>, waiter: &Waiter) -> bool {
    remove_first(connecting, |baseline| baseline.packet.serves(&waiter.claim.baseline.packet))
}

fn remove_first(list: &mut Vec<Rc<Baseline>>, matches: impl Fn(&Rc<Baseline>) -> bool) -> bool {
    list.iter().position(matches).map(|at| list.swap_remove(at)).is_some()
}

/// A client's position in the queue. Dropping it leaves the queue and releases a connection that was just assigned.
struct QueueGuard<'a> {
    pool: &'a Rc<Pool>,
    waiter: &'a Rc<Waiter>,
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        if let Some(Ok(server)) = self.pool.waiting.leave(self.waiter) {
            self.pool.give_back(server);
        }
    }
}
