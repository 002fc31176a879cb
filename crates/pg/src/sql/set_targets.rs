//! Finds the parameters that a query string changes by SET, RESET or `set_config`.

use super::lexer::Kind;
use super::statement::Reader;

/// How a statement identifies the parameter that it changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// By this name, in lower case. Special syntax such as SET TIME ZONE yields its first word.
    Name(String),
    /// By the bind parameter at this position, counted from 0.
    Bound(usize),
    /// By an expression, which the analysis of effects evaluates.
    Expression,
    /// By a name with escapes or in another encoding.
    Unreadable,
}

/// The targets of a query string, including those that change only for the transaction.
pub fn of(text: &[u8]) -> Vec<Target> {
    let (mut targets, mut reader, mut is_start) = (Vec::new(), Reader::new(text), true);
    loop {
        targets.extend(at(reader.clone(), text, is_start));
        match reader.tokens.next() {
            Some(token) => is_start = token.kind == Kind::Symbol(b';'),
            None => return targets,
        }
    }
}

/// Like [`of`], but also with the SET clauses of other commands, such as CREATE FUNCTION and UPDATE.
pub fn with_clauses(text: &[u8]) -> impl Iterator<Item = Target> {
    let positions = std::iter::successors(Some(Reader::new(text)), |reader| {
        let mut next = reader.clone();
        next.tokens.next().map(|_| next)
    });
    positions.filter_map(|reader| at(reader, text, true))
}

impl Target {
    /// The name, if it is that of a custom parameter.
    pub fn custom_name(self) -> Option<String> {
        let Self::Name(name) = self else { return None };
        name.contains('.').then_some(name)
    }
}

fn at(mut reader: Reader<'_>, text: &[u8], is_start: bool) -> Option<Target> {
    if is_start && (reader.word("set") || reader.word("reset")) {
        let after_verb = reader.clone();
        if (reader.word("session") || reader.word("local")) && reader.symbol(b'.') {
            // The word is the first part of the name.
            reader = after_verb;
        }
        return Some(reader.parameter_name().map_or(Target::Unreadable, Target::Name));
    }
    let mut ahead = reader.clone();
    if ahead.tokens.next()?.kind == Kind::Escaped && (ahead.symbol(b'(') || ahead.word("uescape")) {
        return Some(Target::Unreadable);
    }
    if !(reader.name()? == "set_config" && reader.symbol(b'(')) {
        return None;
    }
    let first = reader.tokens.clone().next()?;
    let target = match (first.kind, &text[first.start..first.end]) {
        (Kind::String, _) => reader.string().map(|name| Target::Name(name.to_ascii_lowercase())),
        (Kind::Number, [b'$', digits @ ..]) => {
            let number = String::from_utf8_lossy(digits).parse::<usize>().ok();
            number.and_then(|number| number.checked_sub(1)).map(Target::Bound)
        }
        _ => Some(Target::Expression),
    };
    Some(target.unwrap_or(Target::Unreadable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_custom_names() {
        for (text, expected) in [
            ("SET a.b = 1", &["a.b"] as &[&str]),
            (
                "SET SESSION \"A\".b TO 'x'; SET LOCAL c.d = 2; RESET e.f; SET a.B = 3",
                &["a.b", "c.d", "e.f", "a.b"],
            ),
            ("SET local.x = 1; SET session.y = 2", &["local.x", "session.y"]),
            ("SET a.b.c = 1", &["a.b.c"]),
            ("SET search_path = a.b", &[]),
            ("SET ROLE a; RESET ALL; SELECT a.b; SHOW a.b", &[]),
            (
                "SELECT set_config('app.user', $1, false), pg_catalog.SET_CONFIG ( 'App.x', '', true)",
                &["app.user", "app.x"],
            ),
            ("SELECT \"set_config\"('a.b', set_config('c.d', '1', false), false)", &["a.b", "c.d"]),
            ("SELECT set_config('work_mem', '1', false), set_config($1, 'a.b', false), 'c.d'", &[]),
            ("SELECT 'SET a.b = 1' /* SET c.d = 1 */", &[]),
            ("SET", &[]),
            ("SET a.", &[]),
            ("SET \"App.tenant\" = 1; RESET \"a.b\".c", &["app.tenant", "a.b.c"]),
        ] {
            let names = of(text.as_bytes()).into_iter().filter_map(Target::custom_name);
            assert_eq!(Vec::from_iter(names), expected, "{text}");
        }
    }

    #[test]
    fn escaped_bound_and_computed_parameter_names_are_classified() {
        for (text, expected) in [
            (&b"set U&\"a.\\0062\" = 1"[..], Target::Unreadable),
            (b"set a.\xe4 = 1", Target::Unreadable),
            (b"select set_config('a.'\n'b', '', false)", Target::Unreadable),
            (b"select set_config($2, $1, false)", Target::Bound(1)),
            (b"select set_config(lower($1), '', false)", Target::Expression),
        ] {
            assert_eq!(of(text), [expected]);
        }
    }
}
