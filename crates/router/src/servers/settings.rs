//! Session settings as values: the client's desired settings, a server connection's actual settings, and the SQL that
//! reconciles them.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;
use std::rc::Rc;

use synapsedb_pg::quote;

/// Settings by name, as `set_config` takes them (in the units of `pg_settings.setting`).
pub(crate) type Settings = BTreeMap<String, String>;

/// The settings that determine the privileges to set others. They are reset first and set last.
const AUTHORITY: [&str; 2] = ["session_authorization", "role"];

pub(crate) const COMMIT_SCOPE: &str = "synapsedb.commit_scope";
pub(crate) const APPLICATION: &str = "application_name";

/// Whether a value of [`COMMIT_SCOPE`] selects the local commit. The value is empty after RESET.
pub(crate) fn is_local_scope(value: &str) -> bool {
    value.is_empty() || value.eq_ignore_ascii_case("local")
}

/// Interns equal settings, so that the hot path compares addresses.
#[derive(Debug, Default)]
pub(crate) struct Interner {
    known: RefCell<HashSet<Rc<Settings>>>,
}

/// At this number of values, unreferenced ones are dropped before another is added.
const SWEEP_AT: usize = 256;

impl Interner {
    pub(crate) fn intern(&self, settings: Settings) -> Rc<Settings> {
        let mut known = self.known.borrow_mut();
        if let Some(same) = known.get(&settings) {
            return Rc::clone(same);
        }
        if known.len() >= SWEEP_AT {
            known.retain(|settings| Rc::strong_count(settings) > 1);
        }
        let settings = Rc::new(settings);
        known.insert(Rc::clone(&settings));
        settings
    }

    /// The same settings with one changed.
    pub(crate) fn with(&self, settings: &Settings, name: &str, value: &str) -> Rc<Settings> {
        let mut changed = settings.clone();
        changed.insert(name.to_owned(), value.to_owned());
        self.intern(changed)
    }
}

/// The settings other than `application_name`.
pub(crate) fn without_application(settings: &Settings) -> impl Iterator<Item = (&String, &String)> {
    settings.iter().filter(|(name, _)| *name != APPLICATION)
}

/// The statements that change a connection's settings from `applied` to `wanted`; empty if they already match.
pub(crate) fn difference(applied: &Settings, wanted: &Settings) -> String {
    let mut sql = String::new();
    let changed = |name: &str| applied.get(name) != wanted.get(name);
    let any = applied != wanted;
    // The current role may lack the privilege to set the other parameters.
    if any && applied.contains_key("session_authorization") {
        sql.push_str("RESET session_authorization;");
    }
    if any && AUTHORITY.iter().any(|name| applied.contains_key(*name)) {
        sql.push_str("RESET role;");
    }
    let gone = |name: &&String| !wanted.contains_key(*name) && !AUTHORITY.contains(&name.as_str());
    for name in applied.keys().filter(gone) {
        let _ = write!(sql, "RESET {};", dotted(name));
    }
    let mut set = |name: &str, value: &str| {
        let lead = if sql.ends_with(')') { "," } else { "SELECT " };
        let (name, value) = (quote::literal(name), quote::literal(value));
        let _ = write!(sql, "{lead}pg_catalog.set_config({name},{value},false)");
    };
    let plain = wanted.iter().filter(|(name, _)| !AUTHORITY.contains(&name.as_str()));
    for (name, value) in plain.filter(|(name, _)| changed(name)) {
        set(name, value);
    }
    for name in AUTHORITY {
        if let Some(value) = wanted.get(name).filter(|_| any) {
            set(name, value);
        }
    }
    sql
}

/// A setting's name, quoted part by part.
fn dotted(name: &str) -> String {
    name.split('.').map(quote::ident).collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn equal_settings_are_interned_once() {
        let interner = Interner::default();
        let first = interner.intern(settings(&[("a", "1")]));
        assert!(Rc::ptr_eq(&first, &interner.intern(settings(&[("a", "1")]))));
        assert!(!Rc::ptr_eq(&first, &interner.intern(settings(&[("a", "2")]))));
    }

    #[test]
    fn difference_sets_and_resets_only_changed_parameters() {
        let none = Settings::new();
        let one = settings(&[("TimeZone", "UTC"), ("my.x", "it's")]);
        assert_eq!(difference(&one, &one), "");
        assert_eq!(
            difference(&none, &one),
            "SELECT pg_catalog.set_config('TimeZone','UTC',false),pg_catalog.set_config('my.x','it''s',false)"
        );
        assert_eq!(difference(&one, &none), "RESET \"TimeZone\";RESET \"my\".\"x\";");
    }

    #[test]
    fn the_role_is_reset_before_and_set_after_other_parameters() {
        let plain = settings(&[("work_mem", "64")]);
        let role = settings(&[("role", "a"), ("work_mem", "64")]);
        let other = settings(&[("role", "a"), ("work_mem", "65")]);
        assert_eq!(difference(&plain, &role), "SELECT pg_catalog.set_config('role','a',false)");
        assert_eq!(difference(&role, &plain), "RESET role;");
        assert_eq!(
            difference(&role, &other),
            "RESET role;SELECT pg_catalog.set_config('work_mem','65',false),pg_catalog.set_config('role','a',false)"
        );
    }
}
