//! The version of this binary, and whether it is an optimized build.

use serde::Serialize;

/// The output of `synapsedb version` after the program name. `start.sh` and `scripts/release.sh` look for
/// "unoptimized build", here and in the output of `synapsedb status`.
pub(crate) const VERSION: &str = if cfg!(optimized) {
    env!("CARGO_PKG_VERSION")
} else {
    concat!(env!("CARGO_PKG_VERSION"), " (unoptimized build, not for benchmarks)")
};

/// The entry `build` of `GET /status`.
#[derive(Serialize)]
pub(crate) struct BuildStatus {
    optimized: bool,
}

pub(crate) fn status() -> BuildStatus {
    BuildStatus { optimized: cfg!(optimized) }
}
