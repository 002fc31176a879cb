//! Determines what SQL can do, including through the routines, triggers, views and other objects that it reaches.
//!
//! `analysis` examines code with PostgreSQL's parser, `catalog` propagates the results along the dependencies of a
//! database, and `statement` looks up the names of a client's statement. Objects are matched by their unqualified
//! names, so a result can include too much.
//!
//! **Layers:** `set` · `plpgsql` · `template` ← `analysis` ← `catalog` ← `statement`

mod analysis;
mod catalog;
mod plpgsql;
mod set;
mod statement;
mod template;
#[cfg(test)]
mod tests;

pub use catalog::{Analyzer, Catalog, DEFINITIONS_SQL, Definition, FINGERPRINT_SQL};
pub use set::{Effect, Effects, Item};
pub use statement::{is_global_tag, is_transaction_setup, names, runs_code};
