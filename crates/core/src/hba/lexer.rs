//! Splits rules into lines, fields and list items, as PostgreSQL does.

/// A line with its continuation lines.
pub(super) struct Line {
    /// The first line is 1.
    pub(super) number: usize,
    pub(super) text: String,
}

/// A list item without its quotes.
pub(super) struct Token {
    pub(super) text: String,
    /// A token that starts with a quote is never a keyword.
    pub(super) is_quoted: bool,
}

/// A comma-separated list.
pub(super) type Field = Vec<Token>;

/// The lines that are neither blank nor comments. An entry can contain several lines.
pub(super) fn lines(entries: &[String]) -> Vec<Line> {
    let physical =
        entries.iter().flat_map(|entry| entry.strip_suffix('\n').unwrap_or(entry).split('\n'));
    let mut lines: Vec<Line> = Vec::new();
    for (index, text) in physical.enumerate() {
        let text = text.trim_start_matches('\u{feff}').trim_end_matches('\r');
        match lines.last_mut().filter(|line| line.text.ends_with('\\')) {
            Some(line) => {
                line.text.pop();
                line.text.push_str(text);
            }
            None => lines.push(Line { number: index + 1, text: text.to_owned() }),
        }
    }
    lines.retain(|line| line.text.trim_start().chars().next().is_some_and(|first| first != '#'));
    lines
}

/// The fields of a line, or `None` if a quote is not closed.
pub(super) fn fields(line: &str) -> Option<Vec<Field>> {
    let is_separator = |letter: &char| matches!(letter, ' ' | '\t' | ',');
    let (mut letters, mut fields) = (line.chars().peekable(), Vec::<Field>::new());
    loop {
        let continues_list = letters.peek() == Some(&',');
        while letters.next_if(is_separator).is_some() {}
        let Some(&first) = letters.peek().filter(|first| **first != '#') else {
            return Some(fields);
        };
        let mut token = Token { text: String::new(), is_quoted: first == '"' };
        let mut in_quotes = false;
        while let Some(letter) =
            letters.next_if(|letter| in_quotes || !(is_separator(letter) || *letter == '#'))
        {
            if letter != '"' || (in_quotes && letters.next_if_eq(&'"').is_some()) {
                token.text.push(letter);
            } else {
                in_quotes = !in_quotes;
            }
        }
        if in_quotes {
            return None;
        }
        match fields.last_mut().filter(|_| continues_list) {
            Some(field) => field.push(token),
            None => fields.push(vec![token]),
        }
    }
}
