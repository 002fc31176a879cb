//! The syntax of the grammar's templates: SQL with `${…}` placeholders.

use anyhow::{Context as _, Result};

/// The contents of `${…}`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Placeholder<'a> {
    /// `a | b`
    Alternatives(Vec<&'a str>),
    /// `1..9`
    Range(i64, i64),
    /// `20%`
    Percent(u64),
    /// `name.attribute:arguments`, where only the name is required.
    Symbol { name: &'a str, attribute: &'a str, arguments: &'a str },
}

/// Splits a template into the text before its first placeholder, the placeholder and the rest.
pub(crate) fn split(template: &str) -> Result<Option<(&str, Placeholder<'_>, &str)>> {
    let Some((before, rest)) = template.split_once("${") else { return Ok(None) };
    let (mut depth, mut start, mut end) = (0, 0, None);
    let mut alternatives = Vec::new();
    for (index, character) in rest.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth == 0 => {
                end = Some(index);
                break;
            }
            '}' => depth -= 1,
            '|' if depth == 0
                && rest[..index].ends_with(' ')
                && rest[index..].starts_with("| ") =>
            {
                alternatives.push(rest[start..index].trim());
                start = index + 1;
            }
            _ => {}
        }
    }
    let end = end.with_context(|| format!("unterminated placeholder in \"{template}\""))?;
    let body = rest[start..end].trim();
    let placeholder = if !alternatives.is_empty() {
        alternatives.push(body);
        Placeholder::Alternatives(alternatives)
    } else if let Some((low, high)) = body.split_once("..").filter(|_| !body.contains(':')) {
        Placeholder::Range(low.parse()?, high.parse()?)
    } else if let Some(percent) = body.strip_suffix('%') {
        Placeholder::Percent(percent.parse()?)
    } else {
        let (path, arguments) = body.split_once(':').unwrap_or((body, ""));
        let (name, attribute) = path.split_once('.').unwrap_or((path, "name"));
        Placeholder::Symbol { name, attribute, arguments }
    };
    Ok(Some((before, placeholder, &rest[end + 1..])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternatives_may_be_empty_or_nested() -> Result<()> {
        let alternatives = Placeholder::Alternatives(vec!["", "", "a || '{b}'", "${c | d}"]);
        let parts = split("x ${ | | a || '{b}' | ${c | d}} y")?;
        assert_eq!(parts, Some(("x ", alternatives, " y")));
        assert!(split("${a").is_err());
        Ok(())
    }
}
