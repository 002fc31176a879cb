//! Removes the comments from the router's statements at compile time, so that the server neither scans nor logs them.

/// A constant string without its lines that begin with `--`.
macro_rules! without_comments {
    ($sql:expr) => {{
        const KEPT: ([u8; $sql.len()], usize) = $crate::session::sql_text::remove_comments($sql);
        match std::str::from_utf8(KEPT.0.split_at(KEPT.1).0) {
            Ok(sql) => sql,
            Err(_) => panic!("only entire lines are removed"),
        }
    }};
}
pub(super) use without_comments;

/// The remaining bytes, and their number.
pub(super) const fn remove_comments<const BYTES: usize>(sql: &str) -> ([u8; BYTES], usize) {
    let (mut rest, mut kept, mut count) = (sql.as_bytes(), [0; BYTES], 0);
    let (mut starts_line, mut is_comment) = (true, false);
    while let [byte, after @ ..] = rest {
        if starts_line {
            is_comment = matches!(rest, [b'-', b'-', ..]);
        }
        if !is_comment {
            kept[count] = *byte;
            count += 1;
        }
        (starts_line, rest) = (*byte == b'\n', after);
    }
    (kept, count)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_whole_line_comments_are_removed() {
        const SQL: &str = without_comments!("-- é\nselect '--',\n-- b\n  1 - -1\n--");
        assert_eq!(SQL, "select '--',\n  1 - -1\n");
    }
}
