//! Keeps the statements of recent query strings, with their analyses, for all sessions of a worker.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::sync::{Arc, Weak};

use hashlink::LinkedHashMap;
use synapsedb_cluster::shard_service::Catalog;
use synapsedb_pg::sql::commits;

use super::statement::Statement;

/// The approximate size above which the oldest entries are evicted.
const BYTES_MAX: usize = 2 << 20;
/// The approximate size of an entry or an analyzed statement, without its texts.
const ITEM_BYTES: usize = 512;
/// Longer query strings are not cached.
const TEXT_BYTES_MAX: usize = 8 << 10;

/// The statements by catalog and query string.
#[derive(Default)]
pub(crate) struct StatementCache {
    /// By the hash of both, oldest first.
    entries: RefCell<LinkedHashMap<u64, Entry>>,
    hasher: RandomState,
    bytes: Cell<usize>,
}

struct Entry {
    /// The reference keeps the address of the catalog from being reused.
    catalog: Weak<Catalog>,
    text: Box<[u8]>,
    statements: Rc<[Rc<Statement>]>,
}

impl Entry {
    fn bytes(&self) -> usize {
        ITEM_BYTES * (1 + self.statements.len()) + 8 * self.text.len()
    }
}

impl StatementCache {
    /// The statements of a query string. They must be used only with this catalog.
    pub(super) fn statements(
        &self,
        catalog: &Arc<Catalog>,
        text: &[u8],
    ) -> impl Iterator<Item = Rc<Statement>> {
        let cached = (text.len() <= TEXT_BYTES_MAX).then(|| self.get_or_insert(catalog, text));
        let uncached = cached.is_none().then(|| split(text)).into_iter().flatten();
        (0_usize..).map_while(move |at| cached.as_ref()?.get(at).cloned()).chain(uncached)
    }

    fn get_or_insert(&self, catalog: &Arc<Catalog>, text: &[u8]) -> Rc<[Rc<Statement>]> {
        let (mut entries, address) = (self.entries.borrow_mut(), Arc::as_ptr(catalog));
        let hash = self.hasher.hash_one((address, text));
        if let Some(entry) = entries.get(&hash)
            && std::ptr::eq(entry.catalog.as_ptr(), address)
            && *entry.text == *text
        {
            return Rc::clone(&entry.statements);
        }
        let entry = Entry {
            catalog: Arc::downgrade(catalog),
            text: text.into(),
            statements: split(text).collect(),
        };
        let (statements, mut bytes) =
            (Rc::clone(&entry.statements), self.bytes.get() + entry.bytes());
        bytes -= entries.insert(hash, entry).map_or(0, |replaced| replaced.bytes());
        while bytes > BYTES_MAX
            && let Some((_, oldest)) = entries.pop_front()
        {
            bytes -= oldest.bytes();
        }
        self.bytes.set(bytes);
        statements
    }
}

fn split(text: &[u8]) -> impl Iterator<Item = Rc<Statement>> {
    commits::texts(text).map(|statement| Rc::new(Statement::new(statement)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_are_shared_only_within_a_catalog() {
        let (cache, one, other) = (StatementCache::default(), Arc::default(), Arc::default());
        let [first, second, third] =
            [&one, &other, &one].map(|catalog| cache.get_or_insert(catalog, b"select $1"));
        assert!(Rc::ptr_eq(&first, &third) && !Rc::ptr_eq(&first, &second));
    }

    #[test]
    fn size_is_bounded() {
        let (cache, catalog) = (StatementCache::default(), Arc::default());
        let count = |text: String| cache.statements(&catalog, text.as_bytes()).count();
        assert_eq!(count("select 1;".repeat(TEXT_BYTES_MAX)), TEXT_BYTES_MAX);
        assert_eq!(cache.bytes.get(), 0);
        for number in 0..BYTES_MAX / ITEM_BYTES {
            assert_eq!(count(format!("begin; select {number}")), 2);
        }
        let bytes: usize = cache.entries.borrow().values().map(Entry::bytes).sum();
        assert!(bytes == cache.bytes.get() && (BYTES_MAX / 2..=BYTES_MAX).contains(&bytes));
    }
}
