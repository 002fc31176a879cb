//! A worker's per-database state, which is retained while the database has sessions.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

/// One value per database.
#[derive(Default)]
pub(super) struct PerDatabase<T> {
    databases: RefCell<HashMap<String, Rc<T>>>,
}

impl<T: Default> PerDatabase<T> {
    pub(super) fn of(&self, database: &str) -> Rc<T> {
        let mut databases = self.databases.borrow_mut();
        if !databases.contains_key(database) {
            // Those of which no session is there begin anew when one comes.
            databases.retain(|_, known| Rc::strong_count(known) > 1);
        }
        Rc::clone(databases.entry(database.to_owned()).or_default())
    }
}
