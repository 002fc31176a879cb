//! Caches the keys derived from a password for the next login.

use std::num::NonZeroU32;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Keys;

/// Caches the keys most recently derived from a password. Deriving them takes 4,096 rounds of SHA-256, which is most of
/// a client's login cost. Clones share the cache.
#[derive(Clone, Default)]
pub struct KeyCache(Arc<Mutex<Option<CachedKeys>>>);

/// Keys and the inputs from which they were derived.
struct CachedKeys {
    password: String,
    salt: Vec<u8>,
    rounds: NonZeroU32,
    keys: Arc<Keys>,
}

impl KeyCache {
    /// A cache with which a connection that has no password logs in with these keys.
    pub fn without_password(keys: Keys) -> Self {
        let (password, salt, keys) = (String::new(), Vec::new(), Arc::new(keys));
        let cached = CachedKeys { password, salt, rounds: NonZeroU32::MIN, keys };
        Self(Arc::new(Mutex::new(Some(cached))))
    }

    /// The keys of the last login.
    pub fn last(&self) -> Option<Arc<Keys>> {
        self.0.lock().as_ref().map(|cached| Arc::clone(&cached.keys))
    }

    /// The keys that were passed to [`KeyCache::without_password`].
    pub(crate) fn given(&self) -> Option<Arc<Keys>> {
        let cached = self.0.lock();
        cached.as_ref().filter(|cached| cached.salt.is_empty()).map(|cached| cached.keys.clone())
    }

    /// The keys of a password for a server with this salt.
    pub(super) fn of(&self, password: &str, salt: &[u8], rounds: NonZeroU32) -> Arc<Keys> {
        let mut kept = self.0.lock();
        let is_it = |made: &&CachedKeys| {
            (made.password.as_str(), &made.salt[..], made.rounds) == (password, salt, rounds)
        };
        if let Some(made) = kept.as_ref().filter(is_it) {
            return Arc::clone(&made.keys);
        }
        let keys = Arc::new(Keys::of(password, salt, rounds));
        let (password, salt) = (password.to_owned(), salt.to_vec());
        *kept = Some(CachedKeys { password, salt, rounds, keys: Arc::clone(&keys) });
        keys
    }
}
