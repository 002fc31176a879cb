//! Waits until a file descriptor is readable or writable.

use std::io;
use std::os::fd::AsRawFd;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Registers a descriptor with the runtime, for `interest` only.
///
/// # Errors
/// The descriptor cannot be watched.
#[expect(
    deprecated,
    reason = "its successor is unsafe code; the types that are watched here keep their descriptor open, as both ask"
)]
pub fn watch<T: AsRawFd>(watched: T, interest: Interest) -> io::Result<AsyncFd<T>> {
    AsyncFd::with_interest(watched, interest)
}
