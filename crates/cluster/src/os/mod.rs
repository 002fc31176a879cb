//! Operating system facilities: files, memory, processes and sockets.

pub mod files;
pub mod log_file;
pub mod memory;
pub mod pid_file;
pub mod process;
pub mod tcp;
pub mod usage;
