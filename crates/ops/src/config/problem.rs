//! Configuration errors, each with its file, line, key and allowed values.

use std::fmt;

/// The maximum line width of a list of allowed names, in columns.
const LIST_WIDTH: usize = 80;

/// The location at which a value was set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Location {
    /// The file as a whole.
    File,
    /// A line of the file, counted from 1.
    Line(usize),
    /// The cluster configuration.
    Cluster,
    /// An environment variable.
    Variable(String),
}

/// One configuration error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub(super) place: Location,
    /// The key with its sections, for example `postgres.port`; empty if the error concerns no key.
    pub path: String,
    /// A description of the error and of what is allowed.
    pub text: String,
}

/// All errors in one file. Never empty when returned as an error.
#[derive(Clone, Debug)]
pub struct Problems {
    file: String,
    /// In the order of the file's lines.
    pub list: Vec<Problem>,
}

impl Problems {
    pub(super) fn new(file: &str) -> Self {
        Self { file: file.to_owned(), list: Vec::new() }
    }

    pub(super) fn one(file: &str, text: String) -> Self {
        let problem = Problem { place: Location::File, path: String::new(), text };
        Self { file: file.to_owned(), list: vec![problem] }
    }

    pub(super) fn add(
        &mut self,
        place: Location,
        path: impl Into<String>,
        text: impl Into<String>,
    ) {
        let problem = Problem { place, path: path.into(), text: text.into() };
        // A removed key is missing afterwards: one problem per key is enough.
        if problem.path.is_empty() || !self.list.iter().any(|known| known.path == problem.path) {
            self.list.push(problem);
        }
    }

    pub(super) fn sort(&mut self) {
        self.list.sort_by(|a, b| a.place.cmp(&b.place));
    }

    pub(super) fn into_result<T>(self, value: T) -> Result<T, Self> {
        if self.list.is_empty() { Ok(value) } else { Err(self) }
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.list.iter().enumerate() {
            if index > 0 {
                writeln!(f)?;
            }
            match &problem.place {
                Location::File => write!(f, "{}: ", self.file)?,
                Location::Line(line) => write!(f, "{}:{line}: ", self.file)?,
                Location::Cluster => f.write_str("cluster configuration: ")?,
                Location::Variable(name) => write!(f, "environment {name}: ")?,
            }
            if !problem.path.is_empty() {
                write!(f, "{}: ", problem.path)?;
            }
            f.write_str(&problem.text)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}

/// Converts a serde error to a description of the problem and the allowed values.
pub(super) fn explain(message: &str) -> String {
    let quoted: Vec<&str> = message.split('`').skip(1).step_by(2).collect();
    if message.starts_with("unknown field") || message.starts_with("unknown variant") {
        let what = if message.starts_with("unknown field") { "key" } else { "value" };
        let [given, allowed @ ..] = quoted.as_slice() else { return message.to_owned() };
        let hint =
            nearest(given, allowed).map_or(String::new(), |n| format!("did you mean `{n}`? "));
        let list = match allowed {
            [] => "no key is allowed here".to_owned(),
            names => format!("allowed:{}", wrapped(names)),
        };
        return format!("unknown {what} `{given}`; {hint}{list}");
    }
    let Some((given, expected)) = message
        .strip_prefix("invalid type: ")
        .or_else(|| message.strip_prefix("invalid value: "))
        .and_then(|rest| rest.rsplit_once(", expected "))
    else {
        return message.trim_end().replace('\n', "; ");
    };
    format!("is {}; expected {}", given.replace('`', ""), in_words(expected))
}

/// Formats the names on the same line if they fit, and otherwise on following lines that fit a terminal.
fn wrapped(names: &[&str]) -> String {
    let all = names.join(", ");
    if all.len() <= LIST_WIDTH {
        return format!(" {all}");
    }
    let mut lines: Vec<String> = Vec::new();
    for name in names {
        match lines.last_mut().filter(|line| line.len() + 2 + name.len() <= LIST_WIDTH) {
            Some(line) => line.extend([", ", name]),
            None => lines.push(format!("    {name}")),
        }
    }
    format!("\n{}", lines.join(",\n"))
}

fn in_words(expected: &str) -> String {
    let whole = |max: &str| format!("an integer from 0 to {max}");
    match expected {
        "u8" => whole("255"),
        "u16" => whole("65535"),
        "u32" => whole("4294967295"),
        "u64" | "usize" => "an integer, 0 or more".to_owned(),
        "i32" | "i64" => "an integer".to_owned(),
        "f32" | "f64" => "a number".to_owned(),
        "a boolean" => "true or false".to_owned(),
        "a string" | "path string" => "a quoted string".to_owned(),
        "a sequence" => "an array".to_owned(),
        "a map" => "a section".to_owned(),
        other => match other.strip_prefix("struct ") {
            Some(_) => "a section".to_owned(),
            None => other.to_owned(),
        },
    }
}

/// The allowed name that is most similar to the given name, if any is similar.
fn nearest<'a>(given: &str, allowed: &[&'a str]) -> Option<&'a str> {
    let limit = (given.chars().count() / 3).max(2);
    let near = allowed.iter().map(|name| (strsim::levenshtein(given, name), *name)).min()?;
    (near.0 <= limit).then_some(near.1)
}
