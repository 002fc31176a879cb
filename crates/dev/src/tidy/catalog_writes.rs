//! Confines direct writes to system catalogs to one directory. A table name that is computed is left to the reviewer.

use super::{Finding, Source, lexer};

const DIRECTORY: &str = "crates/replica/src/catalog_writes/";
const COMMANDS: [&[&str]; 4] =
    [&["update"], &["insert", "into"], &["merge", "into"], &["delete", "from"]];

/// The catalog writes in a file of the product, including those in string literals.
pub(super) fn check(file: &Source) -> Vec<Finding> {
    let is_source = file.path.contains("/src/") && (file.is_rust() || file.path.ends_with(".sql"));
    let is_test = file.path.starts_with("crates/dev/") || file.path.contains("/tests");
    if !is_source || is_test || file.path.starts_with(DIRECTORY) {
        return Vec::new();
    }
    let in_test = if file.is_rust() { lexer::code(&file.text).test } else { Vec::new() };
    let text =
        file.text.to_lowercase().replace("\\n", " ").replace("\\\"", "").replace("\".\"", ".");
    let (mut previous, mut findings) = (Vec::new(), Vec::new());
    for (number, line) in text.lines().map(str::trim).enumerate() {
        if line.starts_with("--") || line.starts_with("//") || in_test.get(number) == Some(&true) {
            continue;
        }
        let words = line.split(|c: char| !(c.is_alphanumeric() || "_.".contains(c)));
        for word in words.filter(|word| !["", "only"].contains(word)) {
            if is_catalog(word) && COMMANDS.iter().any(|command| previous.ends_with(command)) {
                let message =
                    format!("use a supported command, or move this catalog write to {DIRECTORY}");
                findings.push(file.at(number + 1, message));
            }
            previous.push(word);
        }
    }
    findings
}

/// Whether a word names a system catalog. `pg_settings` is exempt, because updating it is a supported form of SET.
fn is_catalog(word: &str) -> bool {
    let name = word.trim_start_matches("pg_catalog.");
    word.starts_with("pg_") && !name.contains('.') && name != "pg_settings"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catalog_writes_are_rejected_outside_their_directory() {
        let lines = |path: &str, text: &str| -> Vec<_> {
            let file = Source { path: path.to_owned(), text: text.to_owned() };
            check(&file).iter().map(|finding| finding.line).collect()
        };
        let sql = r#"UPDATE ONLY pg_class SET relnatts = 1;
            execute 'delete from
                "pg_catalog"."pg_depend"';
            with a as (insert into pg_catalog.pg_enum(oid) values (1)) select;
            -- update pg_class
            insert into pg_temp.t select from pg_class for update;
            update pg_settings set setting = 1"#;
        assert_eq!(lines("crates/a/src/b.sql", sql), [1, 3, 4]);
        assert!(lines(&format!("{DIRECTORY}b.sql"), sql).is_empty());
        assert!(lines("crates/a/tests/b.sql", sql).is_empty());
        let rust = "fn f() { run(\"begin;\\ndelete from pg_proc;\") }";
        assert_eq!(lines("crates/a/src/b.rs", &format!("{rust}\n#[cfg(test)]\n{rust}")), [1]);
    }
}
