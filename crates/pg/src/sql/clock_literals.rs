//! Finds words such as `today` in string constants, and replaces them with the values that PostgreSQL has given them.

use std::collections::BTreeMap;

use super::lexer::{Kind, Lexer, is_any};

const WORDS: &[&str] = &["now", "today", "tomorrow", "yesterday"];
/// The fields of `today 10:00 pm Asia/Tokyo`. A longer text is taken for a sentence.
const FIELDS_MAX: usize = 4;

/// Whether a string constant, or an element of it, may be a date or time that depends on when the server reads it.
pub fn has_clock_literal(text: &[u8]) -> bool {
    let is_clock_value = |value: &[u8]| {
        let fields = value.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let mut words = value.split(|it| !it.is_ascii_alphabetic() && *it != b'_');
        fields.count() <= FIELDS_MAX && words.any(|word| is_any(word, WORDS))
    };
    Lexer::new(text)
        .filter(|token| matches!(token.kind, Kind::String | Kind::EscapedString))
        .any(|token| text[token.start..token.end].split(|it| *it == b',').any(is_clock_value))
}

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
    fn clock_literals_are_detected_but_function_calls_and_prose_are_not() {
        for text in ["date 'Today'", "'[2020-01-01,now)'", "$$yesterday 10:00 UTC$$"] {
            assert!(has_clock_literal(text.as_bytes()), "{text}");
        }
        for text in ["now(), today", "'unknown'", "'the order cannot be shipped today'"] {
            assert!(!has_clock_literal(text.as_bytes()), "{text}");
        }
    }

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
