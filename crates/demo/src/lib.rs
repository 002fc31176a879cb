//! A temporary cluster with a small shop under load, and a tour of failures and features. The tour uses the cluster
//! only as a user can: through SQL, commands and signals.
//!
//! **Layers:** `sandbox` · `shop` ← `tour`

mod sandbox;
mod shop;
mod tour;

pub use sandbox::{Sandbox, guard};
pub use tour::{Demo, STEPS, Step};
