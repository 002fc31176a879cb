//! Removes the session's temporary objects from GRANT and REVOKE.

use super::tokens::Tokens;

/// Removes relations, given by their unqualified names, from a GRANT or REVOKE. Returns `None` if no object remains.
pub fn without_granted(sql: &str, names: &[String]) -> Option<String> {
    let tokens = Tokens::of(sql.as_bytes());
    let Some(on) = tokens.top_level(0).find(|at| tokens.is(*at, &["on"])) else {
        return Some(sql.to_owned());
    };
    let ends_object = |at: usize| tokens.is(at, &[",", "to", "from"]);
    // A relation can be named `sequence`.
    let has_kind =
        tokens.is(on + 1, &["table", "sequence"]) && !ends_object(tokens.after_qualified(on + 1));
    let first = on + 1 + usize::from(has_kind);
    let (mut start, mut kept, mut is_changed) = (first, Vec::new(), false);
    loop {
        let end = tokens.after_qualified(start);
        if !ends_object(end) {
            // The objects are not relations.
            return Some(sql.to_owned());
        }
        if end == tokens.after_name(start) && names.iter().any(|name| tokens.denotes(start, name)) {
            is_changed = true;
        } else {
            kept.push(String::from_utf8_lossy(tokens.span(start, end)));
        }
        if !tokens.is(end, &[","]) {
            let edit = is_changed.then(|| (first..end, format!(" {} ", kept.join(", "))));
            return (!kept.is_empty()).then(|| tokens.edited(edit));
        }
        start = end + 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unqualified_relations_are_removed() {
        let without = |objects: &str| {
            let names = ["a".to_owned(), "sequence".to_owned()];
            let sql = without_granted(&format!("grant all on {objects} to r"), &names)?;
            Some(sql.split_whitespace().collect::<Vec<_>>().join(" "))
        };
        let padded = format!("table A, /* {} */ s.a, \"A\"", "x".repeat(2 << 20));
        for (objects, kept) in [
            (padded.as_str(), "table s.a, \"A\""),
            ("sequence, b", "b"),
            ("function f, a", "function f, a"),
            ("all tables in schema a", "all tables in schema a"),
        ] {
            assert_eq!(without(objects), Some(format!("grant all on {kept} to r")));
        }
        assert_eq!(without("sequence a"), None);
    }
}
