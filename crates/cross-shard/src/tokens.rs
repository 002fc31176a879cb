//! Finds the extents of the parts of a statement. A parse tree records only where each part starts.

use std::ops::Range;

use crate::refusal::Refusal;

/// A part of a text, and its replacement.
pub(crate) type Edit = (Range<usize>, String);

/// The tokens of a statement, without comments.
pub(crate) struct Tokens<'a> {
    text: &'a str,
    spans: Vec<Range<usize>>,
}

impl<'a> Tokens<'a> {
    pub(crate) fn of(text: &'a str) -> Result<Self, Refusal> {
        let tokens = pg_query::scan(text).map_err(|_| Refusal::unreadable())?.tokens;
        let spans = tokens.iter().map(|token| token.start as usize..token.end as usize);
        let is_code = |span: &Range<usize>| {
            !matches!(text.get(span.start..span.start + 2), Some("--" | "/*"))
        };
        Ok(Self { text, spans: spans.filter(is_code).collect() })
    }

    pub(crate) fn at(&self, location: usize) -> usize {
        self.spans.partition_point(|span| span.start < location)
    }

    pub(crate) fn start(&self, at: usize) -> usize {
        self.spans.get(at).map_or(self.text.len(), |span| span.start)
    }

    pub(crate) fn end(&self, at: usize) -> usize {
        self.spans.get(at).map_or(self.text.len(), |span| span.end)
    }

    pub(crate) fn len(&self) -> usize {
        self.spans.len()
    }

    pub(crate) fn text(&self, tokens: Range<usize>) -> &'a str {
        &self.text[self.start(tokens.start)..self.end(tokens.end - 1)]
    }

    /// The tokens within the innermost parentheses around this token, or all tokens if there are no such parentheses.
    pub(crate) fn enclosing(&self, at: usize) -> Range<usize> {
        let opening = (0..at).rfind(|before| self.is(*before, "(") && self.closing(*before) > at);
        opening.map_or(0..self.len(), |opening| opening + 1..self.closing(opening))
    }

    /// The tokens of a range that are not within its parentheses.
    pub(crate) fn outside(&self, range: Range<usize>) -> impl Iterator<Item = usize> {
        let next = |at: &usize| Some(if self.is(*at, "(") { self.closing(*at) } else { *at } + 1);
        std::iter::successors(Some(range.start), next).take_while(move |at| *at < range.end)
    }

    /// Whether the token is one of the words, which are separated by spaces.
    pub(crate) fn is(&self, at: usize, words: &str) -> bool {
        let token = self.spans.get(at).and_then(|span| self.text.get(span.clone()));
        token.is_some_and(|it| words.split(' ').any(|word| it.eq_ignore_ascii_case(word)))
    }

    /// The token after the qualified name that starts with this one.
    pub(crate) fn after_name(&self, mut at: usize) -> usize {
        while self.is(at + 1, ". uescape") {
            at += 2;
        }
        at + 1
    }

    /// The parenthesis that closes this one.
    pub(crate) fn closing(&self, opening: usize) -> usize {
        let mut depth = 0;
        let closes = |at: &usize| {
            depth += i32::from(self.is(*at, "(")) - i32::from(self.is(*at, ")"));
            depth == 0
        };
        (opening..self.spans.len()).find(closes).unwrap_or(opening)
    }
}
