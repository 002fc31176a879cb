//! Requires `jit = off` in SQL functions that disable sequential scans. Before PostgreSQL 18, the cost of a disabled
//! but unavoidable scan triggers JIT compilation in every call.

use super::{Finding, Source};

/// Checks the `SET` clauses in an SQL file of the product. The agent's own sessions never use JIT compilation.
pub(super) fn check(file: &Source) -> Vec<Finding> {
    let is_product = file.path.contains("/src/") && !file.path.starts_with("crates/dev/");
    if !is_product || !file.path.ends_with(".sql") {
        return Vec::new();
    }
    let (mut line, mut findings) = (1, Vec::new());
    for clauses in file.text.split([';', '$']) {
        line += clauses.matches('\n').count();
        if disables(clauses, "enable_seqscan") && !disables(clauses, "jit") {
            findings.push(file.at(line, "add `set jit = off` to `set enable_seqscan = off`"));
        }
    }
    findings
}

fn disables(clauses: &str, parameter: &str) -> bool {
    let text = clauses.to_lowercase().replace(['=', '\''], " ");
    let words: Vec<_> = text.split_whitespace().filter(|word| *word != "to").collect();
    words.windows(3).any(|it| matches!(it, ["set", name, "off" | "false"] if *name == parameter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_function_that_disables_sequential_scans_must_also_disable_jit() {
        let text = "create function a() set enable_seqscan = off
            set jit = off as $$ select $$;
            create function b() SET enable_seqscan TO 'off' as $$ select $$;
            create function c() set enable_seqscan = on as $$ select $$;";
        let file = Source { path: "crates/a/src/b.sql".to_owned(), text: text.to_owned() };
        assert_eq!(check(&file).iter().map(|finding| finding.line).collect::<Vec<_>>(), [3]);
    }
}
