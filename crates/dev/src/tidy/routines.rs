//! Limits the length of SQL functions, procedures and `DO` blocks.

use super::{Finding, Source};

const ROUTINE_LINES_MAX: usize = 70;
const OPENINGS: [&str; 5] = [
    "create function ",
    "create procedure ",
    "create or replace function ",
    "create or replace procedure ",
    "do ",
];

/// Checks the routines that start in the first column of an SQL file of the product.
pub(super) fn check(file: &Source) -> Vec<Finding> {
    let is_product = file.path.contains("/src/") && !file.path.starts_with("crates/dev/");
    if !is_product || !file.path.ends_with(".sql") {
        return Vec::new();
    }
    let text = file.text.to_lowercase();
    let (mut rest, mut findings) = (text.as_str(), Vec::new());
    for (number, line) in text.split_inclusive('\n').enumerate() {
        let is_routine = OPENINGS.iter().any(|opening| line.starts_with(opening));
        let lines = if is_routine { line_count(rest) } else { 0 };
        if lines > ROUTINE_LINES_MAX {
            let message = format!("routine has {lines} lines; at most {ROUTINE_LINES_MAX}: cut it");
            findings.push(file.at(number + 1, message));
        }
        rest = &rest[line.len()..];
    }
    findings
}

/// The number of lines of the routine with which `text` starts, including its header.
fn line_count(text: &str) -> usize {
    let start = text.split_once(";\n").map_or(text, |(start, _)| start);
    let is_dollar_quote = |word: &&str| word.starts_with('$') && word.ends_with('$');
    let end = match start.split_whitespace().find(is_dollar_quote) {
        Some(quote) => text.match_indices(quote).nth(1).map(|(position, _)| position),
        None if start.contains("begin atomic") => text.find("\nend;").map(|position| position + 1),
        None => None,
    };
    text[..end.unwrap_or(start.len())].matches('\n').count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routines_longer_than_the_limit_are_reported() {
        let reported = |path: &str, text: String| -> Vec<_> {
            let file = Source { path: path.to_owned(), text };
            check(&file).iter().map(|finding| finding.line).collect()
        };
        for (header, line, end) in [
            ("create or replace function f() as $f$", "    execute $$a$$;\n", "$f$;"),
            ("DO $$", "    null;\n", "$$;"),
            ("create procedure p() begin atomic", "    select 1;\n", "end;"),
            ("create function f() return $1", "    + 1\n", "    + 1;"),
        ] {
            let routine = |lines: usize| format!("{header}\n{}{end}\n", line.repeat(lines - 2));
            let text = [routine(ROUTINE_LINES_MAX), routine(ROUTINE_LINES_MAX + 1)].concat();
            assert!(reported("crates/a/tests/b.sql", text.clone()).is_empty());
            assert_eq!(reported("crates/a/src/b.sql", text), [ROUTINE_LINES_MAX + 1], "{header}");
        }
    }
}
