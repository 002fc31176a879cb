//! Replaces words such as `today` in string constants with the values that PostgreSQL has given them.

use std::collections::BTreeMap;

use super::lexer::{Kind, Lexer};

/// The statement with each of these lower-case words replaced wherever it occurs in a string constant.
pub fn with_clock_values(sql: &str, values: &BTreeMap<String, String>) -> String {
    if values.is_empty() {
        return sql.to_owned();
    }
    let is_letter = |byte: u8| byte.is_ascii_alphabetic() || byte == b'_';
    let (mut result, mut copied) = (String::new(), 0);
    for token in Lexer::new(sql.as_bytes()) {
        if !matches!(token.kind, Kind::String | Kind::EscapedString) {
            continue;
        }
        let text = &sql[token.start..token.end];
        let quote = text.strip_prefix('$').and_then(|rest| rest.find('$')).map_or(1, |at| at + 2);
        let mut at = token.start + quote;
        let contents = sql.as_bytes().get(at..token.end - quote).unwrap_or_default();
        for word in contents.chunk_by(|left, right| is_letter(*left) == is_letter(*right)) {
            if let Some(value) = values.get(&String::from_utf8_lossy(word).to_ascii_lowercase()) {
                // The space separates the value from a time or a time zone that follows.
                result.extend([&sql[copied..at], value.as_str(), " "]);
                copied = at + word.len();
            }
            at += word.len();
        }
    }
    result.push_str(&sql[copied..]);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_words_in_strings_are_replaced() {
        let values = [("today".to_owned(), "2026-01-02".to_owned())].into();
        let sql = "today, 'Today', E'[today,)', $today$today$today$, 'é todays', '' -- 'today'";
        assert_eq!(
            with_clock_values(sql, &values),
            "today, '2026-01-02 ', E'[2026-01-02 ,)', $today$2026-01-02 $today$, 'é todays', '' -- 'today'"
        );
    }
}
