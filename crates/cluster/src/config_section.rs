//! Converts a configuration section to a map of keys and values, for display or comparison.

use serde::Serialize;

/// Returns the keys and values of a section.
pub fn keys(section: &impl Serialize) -> serde_json::Map<String, serde_json::Value> {
    match serde_json::to_value(section) {
        Ok(serde_json::Value::Object(keys)) => keys,
        Ok(_) | Err(_) => serde_json::Map::new(),
    }
}
