//! The pool of server connections for one role, database and node. Clients are served in order of arrival.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::Mutex;

use super::Servers;
use super::account::Account;
use super::baseline::Baseline;
use super::connect_error::ConnectError;
use super::connection::{self, Connection};
use super::dial::Address;
use super::queue::{Queue, Waiter};
use super::settings::{Settings, can_serve};
use super::shared_listener::SharedListener;

/// While clients wait it is looked so often whether any still do.
const WATCH: Duration = Duration::from_secs(1);

/// What a pool has done and does, for those who look.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// Connections to the server, those in the making included.
    pub(crate) open: usize,
    pub(crate) idle: usize,
    pub(crate) connecting: usize,
    /// Clients that wait for a connection.
    pub(crate) waiting: usize,
}

/// Connections of one kind.
pub(crate) struct Pool {
    servers: Weak<Servers>,
    account: Weak<Account>,
    pub(crate) address: Rc<Address>,
    #[expect(clippy::vec_box, reason = "a connection goes to and from clients as its box")]
    idle: RefCell<Vec<Box<Connection>>>,
    open: Cell<usize>,
    connecting: Cell<usize>,
    /// Every connection of a pinned session holds a clone.
    exemptions: Rc<()>,
    waiting: Queue,
    /// Somebody looks after those who wait.
    watched: Cell<bool>,
    /// Connections that were opened before then are not lent again.
    opened_after: Cell<Option<Instant>>,
    /// So old a connection may become; zero if there is no limit.
    lifetime: Cell<Duration>,
    /// It has become smaller: what is too much is closed when it comes back.
    shrinks: Cell<bool>,
    /// Transactions of this worker on the node, those of all its pools.
    pub(crate) lent: Rc<Cell<u64>>,
    /// What listens for the clients.
    listener: Mutex<Option<Rc<SharedListener>>>,
}

/// What a connection is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// A client waits for one.
    Waited,
    /// Clients may come.
    Ahead,
}

/// Why a client could not get a connection from a pool.
#[derive(Debug)]
pub(crate) enum CheckoutError {
    /// The server could not be reached, or refused.
    Connect(ConnectError),
    /// All connections were in use for too long.
    Timeout { waited: Duration, size: usize },
}

/// So old the connections of a worker's pools may become.
fn lifetime(servers: &Servers) -> Duration {
    Duration::from_millis(servers.config().server_lifetime_ms)
}

impl Pool {
    pub(crate) fn new(servers: &Rc<Servers>, account: &Rc<Account>, address: Rc<Address>) -> Self {
        Self {
            servers: Rc::downgrade(servers),
            account: Rc::downgrade(account),
            idle: RefCell::default(),
            open: Cell::new(0),
            connecting: Cell::new(0),
            exemptions: Rc::default(),
            waiting: Queue::default(),
            watched: Cell::new(false),
            opened_after: Cell::new(None),
            lifetime: Cell::new(lifetime(servers)),
            shrinks: Cell::new(false),
            lent: servers.lent(address.node),
            listener: Mutex::default(),
            address,
        }
    }

    /// A connection that is idle now, one with the wanted settings first; `None` when there is none, or others wait.
    pub(crate) fn take(&self, wanted: &Rc<Settings>, guarded: bool) -> Option<Box<Connection>> {
        if !self.waiting.is_empty() {
            return None;
        }
        self.take_idle(wanted, guarded)
    }

    fn take_idle(&self, wanted: &Rc<Settings>, guarded: bool) -> Option<Box<Connection>> {
        loop {
            let mut idle = self.idle.borrow_mut();
            let same = idle.iter().rposition(|server| server.is_as(wanted, guarded));
            // The settings of the least recently used connection are the least likely to be wanted again.
            let place =
                same.or_else(|| idle.iter().position(|server| can_serve(&server.startup, wanted)))?;
            let mut server = idle.remove(place);
            // Whatever an idle server has to say, it is most often its end.
            if !server.io.has_news() {
                return Some(server);
            }
            drop(idle);
            self.lost();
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

    /// A pinned session keeps the connection, which therefore no longer counts toward the pool's size.
    pub(crate) fn exempt(self: &Rc<Self>, server: &mut Connection) {
        if server.exemption.replace(Rc::clone(&self.exemptions)).is_none() {
            self.serve_waiting();
        }
    }

    /// The number of connections that clients share.
    fn shared(&self) -> usize {
        self.open.get().saturating_sub(Rc::strong_count(&self.exemptions) - 1)
    }

    /// Waits for a connection.
    pub(crate) async fn wait(
        self: &Rc<Self>,
        baseline: &Rc<Baseline>,
        wanted: (&Rc<Settings>, bool),
        patience: Duration,
    ) -> Result<Box<Connection>, CheckoutError> {
        let waiter = Waiter::new(baseline, wanted, patience);
        self.waiting.push(&waiter);
        let _place = QueueGuard { pool: self, waiter: &waiter };
        self.serve_waiting();
        self.watch();
        poll_fn(|cx| waiter.poll_got(cx)).await
    }

    /// Takes a connection back that was lent and is quiet, outside a transaction.
    pub(crate) fn give_back(self: &Rc<Self>, server: Box<Connection>) {
        self.give_back_at(server, Instant::now());
    }

    /// As [`give_back`](Self::give_back); `now` is the time, for whoever knows it.
    pub(crate) fn give_back_at(self: &Rc<Self>, mut server: Box<Connection>, now: Instant) {
        if server.exemption.take().is_some() {
            self.shrinks.set(true);
        }
        server.is_cut |= server.trailing_call.is_some();
        if server.cancel.is_pending() {
            self.keep_apart(server);
            return;
        }
        server.used = now;
        if server.is_cut || self.is_worn_out(&server, now) || self.is_one_too_many() {
            self.end();
            return;
        }
        match self.waiting.first() {
            Some(waiter) if can_serve(&server.startup, &waiter.wanted) => {
                self.waiting.pop();
                waiter.give(Ok(server));
            }
            Some(_) => {
                // It has a startup setting that the next client has not: only a new connection is without it.
                self.end();
            }
            None => self.idle.borrow_mut().push(server),
        }
    }

    /// Keeps a connection from all clients until the cancel requests have arrived that are on their way to it.
    fn keep_apart(self: &Rc<Self>, server: Box<Connection>) {
        let Some(servers) = self.servers.upgrade() else { return self.lost() };
        let pool = Rc::clone(self);
        servers.events.spawn(async move {
            match server.cancel.settle().await {
                true => pool.give_back(server),
                false => pool.end(),
            }
        });
    }

    /// Looks after those who wait: one for all, as a timer for each would cost more than what most of them wait for.
    fn watch(self: &Rc<Self>) {
        let Some(servers) = self.servers.upgrade().filter(|_| !self.watched.replace(true)) else {
            return;
        };
        let pool = Rc::clone(self);
        servers.events.spawn(async move {
            while let Some(first) = pool.waiting.first() {
                let left = first.patience.saturating_sub(first.since.elapsed());
                tokio::time::sleep(left.min(WATCH)).await;
                pool.send_away();
            }
            pool.watched.set(false);
        });
    }

    /// Tells those who have waited for too long.
    fn send_away(&self) {
        while let Some(first) = self.waiting.first()
            && let waited = first.since.elapsed()
            && waited >= first.patience
        {
            self.waiting.pop();
            first.give(Err(CheckoutError::Timeout { waited, size: self.size_max() }));
        }
    }

    /// A connection that was lent has ended.
    pub(crate) fn end(self: &Rc<Self>) {
        self.lost();
        self.serve_waiting();
    }

    /// Takes a new connection in that counts, and lends it to whoever opened it.
    pub(crate) fn count_new(&self) {
        self.open.set(self.open.get() + 1);
    }

    fn lost(&self) {
        self.open.set(self.open.get().saturating_sub(1));
    }

    /// Gives the first who wait what there is, and opens connections for the others as far as the size allows.
    fn serve_waiting(self: &Rc<Self>) {
        while let Some(waiter) = self.waiting.first() {
            let Some(server) = self.take_idle(&waiter.wanted, waiter.guarded) else { break };
            self.waiting.pop();
            waiter.give(Ok(server));
        }
        let mut unserved = self.waiting.len();
        unserved = unserved.saturating_sub(self.connecting.get());
        while unserved > 0 {
            if self.shared() >= self.size_max() {
                // Idle ones that are left do not fit who waits: one makes room.
                if self.idle.borrow_mut().pop().is_none() {
                    return;
                }
                self.lost();
            }
            let Some(waiter) = self.waiting.first() else { return };
            self.connect(Rc::clone(&waiter.baseline), Purpose::Waited);
            unserved -= 1;
        }
    }

    /// Opens connections until there are so many.
    pub(crate) fn fill(self: &Rc<Self>, least: usize) {
        let (Some(servers), Some(account)) = (self.servers.upgrade(), self.account.upgrade())
        else {
            return;
        };
        let least = least.min(self.size_max());
        if self.open.get() >= least {
            return;
        }
        let baseline = Baseline::plain(&servers, &account);
        while self.open.get() < least {
            self.connect(Rc::clone(&baseline), Purpose::Ahead);
        }
    }

    /// Opens a connection with this startup packet, which then goes to whoever waits first.
    fn connect(self: &Rc<Self>, baseline: Rc<Baseline>, purpose: Purpose) {
        let (Some(servers), Some(account)) = (self.servers.upgrade(), self.account.upgrade())
        else {
            return;
        };
        self.open.set(self.open.get() + 1);
        self.connecting.set(self.connecting.get() + 1);
        let (pool, events) = (Rc::clone(self), Rc::clone(&servers.events));
        events.spawn(async move {
            let opened =
                connection::open_for(&account, &pool.address, &baseline.parameters, &servers).await;
            pool.connecting.set(pool.connecting.get() - 1);
            match opened {
                Ok(opened) => {
                    servers.reached(pool.address.node);
                    let mut server = opened.server;
                    server.reported = servers.settings.intern(Settings::clone(&server.reported));
                    server.reported_first = Rc::clone(&server.reported);
                    server.startup = Rc::clone(&baseline.settings);
                    server.applied = Rc::clone(&baseline.settings);
                    pool.give_back(Box::new(server));
                }
                Err(error) => {
                    servers.failed_to_reach(pool.address.node, &error);
                    pool.lost();
                    match purpose {
                        Purpose::Waited => {
                            servers.make_room(&account.user, &error);
                            pool.fail(&error);
                        }
                        Purpose::Ahead => {
                            if matches!(error, ConnectError::Refused { .. }) {
                                account.cool();
                            }
                            pool.serve_waiting();
                        }
                    }
                }
            }
        });
    }

    /// A connection could not be opened: whoever waits is told, unless other connections are there to wait for.
    fn fail(self: &Rc<Self>, error: &ConnectError) {
        if error.is_passing() && self.shared() > self.connecting.get() {
            return;
        }
        for waiter in self.waiting.take() {
            waiter.give(Err(CheckoutError::Connect(error.clone())));
        }
    }

    fn size_max(&self) -> usize {
        let size = self.account.upgrade().map_or(1, |account| account.pooling.get().size);
        self.servers.upgrade().map_or(1, |servers| servers.part_of(size).max(1))
    }

    /// Whether a connection must go since there may be fewer now.
    fn is_one_too_many(&self) -> bool {
        if self.shrinks.get() && self.shared() <= self.size_max() {
            self.shrinks.set(false);
        }
        self.shrinks.get()
    }

    /// The size may be another one now: closes what is idle and too much, and opens for those who wait.
    pub(crate) fn fit(self: &Rc<Self>) {
        self.shrinks.set(true);
        if let Some(servers) = self.servers.upgrade() {
            self.lifetime.set(lifetime(&servers));
        }
        while self.is_one_too_many() && self.idle.borrow_mut().pop().is_some() {
            self.lost();
        }
        self.serve_waiting();
    }

    fn is_worn_out(&self, server: &Connection, now: Instant) -> bool {
        let lifetime = self.lifetime.get();
        (!lifetime.is_zero() && now.saturating_duration_since(server.opened) >= lifetime)
            || self.opened_after.get().is_some_and(|after| server.opened <= after)
    }

    /// Closes idle connections that have been so for too long, but for the `least` that there should be, or live for
    /// too long, or have ended.
    pub(crate) fn sweep(self: &Rc<Self>, idle_max: Duration, least: usize) {
        let mut spare = self.open.get().saturating_sub(least);
        let now = Instant::now();
        let keep = |server: &mut Box<Connection>| {
            if self.is_worn_out(server, now) || server.io.has_news() {
                return false;
            }
            let unused = !idle_max.is_zero() && server.used.elapsed() >= idle_max && spare > 0;
            spare -= usize::from(unused);
            !unused
        };
        let before = self.idle.borrow().len();
        self.idle.borrow_mut().retain_mut(keep);
        let closed = before - self.idle.borrow().len();
        for _ in 0..closed {
            self.lost();
        }
        self.serve_waiting();
    }

    /// Sets [`Connection::must_check_role`] for the connections that have been idle for this long.
    pub(crate) fn require_role_check(&self, idle_min: Duration) {
        for server in self.idle.borrow_mut().iter_mut() {
            server.must_check_role |= server.used.elapsed() >= idle_min;
        }
    }

    /// Closes all idle connections, and lets those that are lent end when they come back.
    pub(crate) fn renew(self: &Rc<Self>) {
        self.opened_after.set(Some(Instant::now()));
        self.sweep(Duration::ZERO, 0);
    }

    /// Closes the connections that nobody has now.
    pub(crate) fn close_idle(self: &Rc<Self>) {
        let closed = std::mem::take(&mut *self.idle.borrow_mut());
        closed.iter().for_each(|_| self.lost());
        self.sweep_listener();
        self.serve_waiting();
    }

    /// Looks at the connections that nobody has now.
    pub(crate) fn each_idle(&self, mut look: impl FnMut(&Connection)) {
        self.idle.borrow().iter().for_each(|server| look(server));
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
        // Others who want it wait until it is there.
        let mut listener = self.listener.lock().await;
        if let Some(listener) = listener.as_ref().filter(|listener| !listener.is_lost()) {
            return Ok(Rc::clone(listener));
        }
        let opened = SharedListener::open(servers, account, self).await?;
        Ok(Rc::clone(listener.insert(opened)))
    }

    /// Closes the shared listener when nobody listens.
    pub(crate) fn sweep_listener(&self) {
        if let Ok(mut listener) = self.listener.try_lock() {
            listener.take_if(|listener| listener.is_idle() && Rc::strong_count(listener) == 1);
        }
    }

    /// Looks at the shared listener.
    pub(crate) fn see_listener<T>(&self, look: impl FnOnce(&SharedListener) -> T) -> Option<T> {
        let listener = self.listener.try_lock().ok()?;
        listener.as_ref().filter(|listener| !listener.is_lost()).map(|listener| look(listener))
    }

    pub(crate) fn counts(&self) -> Counts {
        Counts {
            open: self.open.get(),
            idle: self.idle.borrow().len(),
            connecting: self.connecting.get(),
            waiting: self.waiting.len(),
        }
    }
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
