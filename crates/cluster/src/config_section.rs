//! A section of the configuration as its keys and values, for those that show or compare it.

use serde::Serialize;

/// What a section says by its keys.
pub fn keys(section: &impl Serialize) -> serde_json::Map<String, serde_json::Value> {
    match serde_json::to_value(section) {
        Ok(serde_json::Value::Object(keys)) => keys,
        Ok(_) | Err(_) => serde_json::Map::new(),
    }
}
