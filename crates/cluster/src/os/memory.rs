//! The memory that is available to this host's processes.

/// The memory limit as a container sees it, with version 2 and version 1 of control groups.
pub const LIMIT_FILES: [&str; 2] =
    ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];

/// The physical memory of the host, in MiB.
pub fn host_mb() -> u64 {
    let host = rustix::system::sysinfo();
    ((u128::from(host.totalram) * u128::from(host.mem_unit)) >> 20) as u64
}

/// The memory of the host or the limit of the container, whichever is lower, in MiB.
pub fn usable_mb() -> u64 {
    let limit = |file: &&str| std::fs::read_to_string(file).ok()?.trim().parse::<u64>().ok();
    LIMIT_FILES.iter().filter_map(limit).map(|bytes| bytes >> 20).fold(host_mb(), u64::min)
}
