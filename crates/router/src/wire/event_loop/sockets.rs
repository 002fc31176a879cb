//! Sockets that are registered with the event loop.
//!
//! Sockets are normally polled only for readability. A Unix socket reports writability each time its peer reads, which
//! would wake the loop twice per query, so writability is polled only after a write would have blocked.

use std::cell::{Cell, RefCell};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use mio::event::{Event, Source};
use mio::net::{TcpListener, TcpStream, UnixStream};
use mio::{Interest, Token};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::EventLoop;

/// The readiness that the kernel has reported for a socket, and the tasks that wait for it.
#[derive(Default)]
pub(crate) struct Readiness {
    /// There may be something to read.
    readable: Cell<bool>,
    /// EOF has been reported, which is permanent.
    ended: Cell<bool>,
    /// A write would have blocked, and the kernel has not reported writability since.
    full: Cell<bool>,
    reader: RefCell<Option<Waker>>,
    writer: RefCell<Option<Waker>>,
}

impl Readiness {
    pub(crate) fn is_told(&self, event: &Event) {
        let ended = event.is_read_closed() || event.is_error();
        if ended || event.is_readable() {
            self.ended.set(self.ended.get() || ended);
            self.readable.set(true);
            call(&self.reader);
        }
        if event.is_writable() || event.is_write_closed() || event.is_error() {
            self.full.set(false);
            call(&self.writer);
        }
    }
}

fn call(waiting: &RefCell<Option<Waker>>) {
    if let Some(waker) = &*waiting.borrow() {
        waker.wake_by_ref();
    }
}

/// Registers the task of `cx` for a wakeup. The waker is kept, because the same task usually waits again.
fn wait(waiting: &RefCell<Option<Waker>>, cx: &Context<'_>) {
    let mut waiting = waiting.borrow_mut();
    match &mut *waiting {
        Some(known) => known.clone_from(cx.waker()),
        None => *waiting = Some(cx.waker().clone()),
    }
}

/// A socket that is registered with the event loop.
pub(crate) struct RegisteredSocket<S: Source> {
    socket: S,
    readiness: Rc<Readiness>,
    number: usize,
    /// Writability is also polled.
    for_room: bool,
    events: Rc<EventLoop>,
}

/// A TCP connection.
pub(crate) type Tcp = RegisteredSocket<TcpStream>;
/// A Unix socket connection.
pub(crate) type Unix = RegisteredSocket<UnixStream>;
/// A listening socket.
pub(crate) type Listener = RegisteredSocket<TcpListener>;

impl<S: Source> RegisteredSocket<S> {
    /// Registers a socket, which must be nonblocking.
    ///
    /// # Errors
    /// The kernel cannot register the socket.
    pub(crate) fn new(events: &Rc<EventLoop>, mut socket: S) -> io::Result<Self> {
        let readiness = Rc::new(Readiness::default());
        let number = events.sockets.borrow_mut().insert(Rc::clone(&readiness));
        let watched = events.registry.register(&mut socket, Token(number), Interest::READABLE);
        let this = Self { socket, readiness, number, for_room: false, events: Rc::clone(events) };
        watched.map(|()| this)
    }

    /// Whether data may be available; if not, the task of `cx` is woken when it is.
    pub(crate) fn poll_readable(&self, cx: &Context<'_>) -> Poll<()> {
        if self.readiness.readable.get() {
            return Poll::Ready(());
        }
        wait(&self.readiness.reader, cx);
        Poll::Pending
    }

    /// Performs a read as soon as data may be available.
    fn poll_reading<T>(
        &self,
        cx: &Context<'_>,
        mut read: impl FnMut(&S) -> io::Result<T>,
    ) -> Poll<io::Result<T>> {
        loop {
            ready!(self.poll_readable(cx));
            let Some(left) = self.events.reads_left.get().checked_sub(1) else {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            };
            self.events.reads_left.set(left);
            match read(&self.socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.readiness.readable.set(false);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                outcome => return Poll::Ready(outcome),
            }
        }
    }
}

impl<S: Source> Drop for RegisteredSocket<S> {
    fn drop(&mut self) {
        // This fails for a socket that was never registered.
        let _ = self.events.registry.deregister(&mut self.socket);
        self.events.sockets.borrow_mut().try_remove(self.number);
    }
}

impl<S: Source + AsFd> AsFd for RegisteredSocket<S> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Listener {
    /// The next connection.
    ///
    /// # Errors
    /// The connection cannot be accepted, usually for lack of a file descriptor.
    pub(crate) async fn accept(&self) -> io::Result<Tcp> {
        let accept = |listener: &TcpListener| listener.accept();
        let (stream, _) = std::future::poll_fn(|cx| self.poll_reading(cx, accept)).await?;
        RegisteredSocket::new(&self.events, stream)
    }

    /// A connection from the listen queue; `None` if there is none, or it cannot be accepted.
    pub(crate) fn accept_now(&self) -> Option<Tcp> {
        let (stream, _) = self.socket.accept().ok()?;
        RegisteredSocket::new(&self.events, stream).ok()
    }
}

impl Tcp {
    /// The peer's address.
    pub(crate) fn peer_addr(&self) -> io::Result<std::net::SocketAddr> {
        self.socket.peer_addr()
    }

    /// Waits for data and returns it without consuming it.
    pub(crate) async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        std::future::poll_fn(|cx| self.poll_reading(cx, |stream| stream.peek(buffer))).await
    }
}

impl<S: Source> RegisteredSocket<S>
where
    for<'a> &'a S: Read + Write,
{
    /// Reads available data into `buffer`, and returns its length; zero at EOF.
    pub(crate) fn poll_take(&self, cx: &Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let read = ready!(self.poll_reading(cx, |mut stream| stream.read(buffer)))?;
        // A short read has drained the socket.
        if read > 0 && read < buffer.len() {
            self.readiness.readable.set(self.readiness.ended.get());
        }
        Poll::Ready(Ok(read))
    }

    /// Whether data or EOF has arrived since the socket was drained; that data may be lost. Needs no system call if
    /// nothing has arrived.
    pub(crate) fn has_news(&self) -> bool {
        let would_block = |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock;
        let readable = &self.readiness.readable;
        if readable.get() && (&self.socket).read(&mut [0]).as_ref().is_err_and(would_block) {
            readable.set(false);
        }
        readable.get()
    }

    /// Sends as much as the socket accepts.
    pub(crate) fn poll_send(&mut self, cx: &Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            if self.readiness.full.get() {
                wait(&self.readiness.writer, cx);
                return Poll::Pending;
            }
            match (&self.socket).write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.readiness.full.set(true);
                    self.watch_for_room(true)?;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                outcome => {
                    if self.for_room {
                        self.watch_for_room(false)?;
                    }
                    return Poll::Ready(outcome);
                }
            }
        }
    }

    /// Starts or stops polling for writability. If the socket is already ready, the kernel reports that immediately.
    fn watch_for_room(&mut self, for_room: bool) -> io::Result<()> {
        let both = Interest::READABLE | Interest::WRITABLE;
        let interest = if for_room { both } else { Interest::READABLE };
        self.for_room = for_room;
        self.events.registry.reregister(&mut self.socket, Token(self.number), interest)
    }
}

impl<S: Source + Unpin> AsyncRead for RegisteredSocket<S>
where
    for<'a> &'a S: Read + Write,
{
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = ready!(self.poll_take(cx, buffer.initialize_unfilled()))?;
        buffer.advance(read);
        Poll::Ready(Ok(()))
    }
}

impl<S: Source + AsFd + Unpin> AsyncWrite for RegisteredSocket<S>
where
    for<'a> &'a S: Read + Write,
{
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_send(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(SockRef::from(&self.socket).shutdown(Shutdown::Write))
    }
}
