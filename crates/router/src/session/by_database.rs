//! What a worker keeps for each database, as long as a session is there.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

#[derive(Default)]
pub(super) struct ByDatabase<T> {
    databases: RefCell<HashMap<String, Rc<T>>>,
}

impl<T: Default> ByDatabase<T> {
    pub(super) fn of(&self, database: &str) -> Rc<T> {
        let mut databases = self.databases.borrow_mut();
        if !databases.contains_key(database) {
            // Those of which no session is there begin anew when one comes.
            databases.retain(|_, known| Rc::strong_count(known) > 1);
        }
        Rc::clone(databases.entry(database.to_owned()).or_default())
    }
}
