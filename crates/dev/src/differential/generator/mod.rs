//! Generates scenarios from a grammar, which `grammar/README.md` describes.
//!
//! The generator has no model of SQL. It runs each statement on the plain server, and reads the tables, columns and
//! rows for the next statement from there, so that most statements are valid and touch rows.

mod expansion;
mod rules;
mod scenario;
pub(super) mod template;

pub use rules::{Grammar, Storage};
pub(super) use scenario::draw;
pub use scenario::generate;
