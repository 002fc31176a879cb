//! Parses the TOML file, applies environment overrides, and reports every unknown key and wrong type, not only the
//! first.

use std::borrow::Cow;
use std::ops::Range;

use serde::Deserialize as _;
use synapsedb_core::configuration::Settings;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

use super::problem::{Location, Problems, explain};
use super::{AgentConfig, flat};

/// The prefix of the environment variables that override keys.
const PREFIX: &str = "SYNAPSEDB_";

/// The maximum number of problems to report.
const PROBLEMS_MAX: usize = 64;

/// An environment variable or a cluster setting. It has a position after the end of the file, so that a span in the
/// tree identifies the source of a value.
pub(super) struct Variable {
    location: Location,
    path: Vec<String>,
    /// The value as given.
    text: String,
    /// `v=<value>`, padded with leading spaces so that it starts at `span.start`.
    toml: String,
    span: Range<usize>,
}

impl Variable {
    /// Places the cluster settings and then the environment variables after a file of `length` bytes.
    pub(super) fn place_all(
        length: usize,
        cluster: &Settings,
        environment: &[(String, String)],
    ) -> Vec<Self> {
        let cluster = cluster.iter().map(|(key, value)| (Location::Cluster, key.clone(), value));
        let environment = environment.iter().filter_map(|(name, value)| {
            Some((Location::Variable(name.clone()), key_of_variable(name)?, value))
        });
        let mut from = length + 1;
        let place = |(location, key, value): (Location, String, &String)| {
            let toml = format!("{}v={value}", " ".repeat(from));
            let span = from..toml.len() + 1;
            from = span.end + 1;
            let path = flat::path(&key).into_iter().map(str::to_owned).collect();
            Self { location, path, text: value.clone(), toml, span }
        };
        cluster.chain(environment).map(place).collect()
    }

    fn value(&self) -> Spanned<DeValue<'_>> {
        let parsed = DeTable::parse(&self.toml).ok();
        let only = parsed.map(Spanned::into_inner).filter(|table| table.len() == 1);
        match only.and_then(|table| table.into_iter().next()) {
            Some((_, value)) => value,
            None => self.text_value(),
        }
    }

    fn text_value<'i>(&self) -> Spanned<DeValue<'i>> {
        Spanned::new(self.span.clone(), DeValue::String(Cow::Owned(self.text.clone())))
    }
}

/// The parsed document, with the source location of every value.
pub(super) struct Document<'i> {
    text: &'i str,
    root: DeTable<'i>,
    variables: &'i [Variable],
}

/// One step of a path.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Key(String),
    Index(usize),
}

/// The key that an environment variable overrides.
pub(super) fn key_of_variable(name: &str) -> Option<String> {
    let path = name.strip_prefix(PREFIX).filter(|path| path.contains("__"))?;
    Some(path.replace("__", ".").to_ascii_lowercase())
}

/// Parses `text`, and returns `None` on a TOML syntax error. Otherwise adds the problems that it finds, and returns the
/// configuration with defaults in place of invalid values.
pub(super) fn read<'i>(
    text: &'i str,
    variables: &'i [Variable],
    problems: &mut Problems,
) -> Option<(AgentConfig, Document<'i>)> {
    let (root, errors) = DeTable::parse_recoverable(text);
    for error in &errors {
        let place =
            error.span().map_or(Location::File, |span| Location::Line(line(text, span.start)));
        problems.add(place, "", format!("is not TOML: {}", error.message().replace('\n', "; ")));
    }
    if !errors.is_empty() {
        return None;
    }
    let mut document = Document { text, root: root.into_inner(), variables };
    for variable in variables {
        document.overlay(variable, problems);
    }
    // Each round finds one problem and removes its key, so that the next round finds the next problem.
    for _ in 0..PROBLEMS_MAX {
        let root = Spanned::new(0..text.len(), document.root.clone());
        let error = match AgentConfig::deserialize(Deserializer::from(root)) {
            Ok(config) => return Some((config, document)),
            Err(error) => error,
        };
        let Some(span) = error.span() else {
            problems.add(Location::File, "", explain(error.message()));
            return None;
        };
        let Some(path) = find(&document.root, &span) else {
            problems.add(document.place(&span), "", explain(error.message()));
            return None;
        };
        if !document.take_as_text(&path, &span) {
            problems.add(document.place(&span), dotted(&path), explain(error.message()));
            remove(&mut document.root, &path);
        }
    }
    None
}

impl<'i> Document<'i> {
    /// The location of the value of a key such as `node.id` or `member.0.peers`, if the key is set.
    pub(super) fn location_of(&self, path: &str) -> Option<Location> {
        let mut steps = path.split('.');
        let mut value = entry(&self.root, steps.next()?)?;
        for step in steps {
            value = match value.get_ref() {
                DeValue::Table(table) => entry(table, step)?,
                DeValue::Array(array) => array.get(step.parse::<usize>().ok()?)?,
                _ => return None,
            };
        }
        Some(self.place(&value.span()))
    }

    fn variable(&self, span: &Range<usize>) -> Option<&'i Variable> {
        self.variables.iter().find(|variable| variable.span.contains(&span.start))
    }

    fn place(&self, span: &Range<usize>) -> Location {
        match self.variable(span) {
            Some(variable) => variable.location.clone(),
            None => Location::Line(line(self.text, span.start)),
        }
    }

    fn overlay(&mut self, variable: &'i Variable, problems: &mut Problems) {
        let Some((key, sections)) = variable.path.split_last() else { return };
        let spanned = |name: &String| Spanned::new(variable.span.clone(), Cow::Owned(name.clone()));
        let mut table = &mut self.root;
        for section in sections {
            let empty = || Spanned::new(variable.span.clone(), DeValue::Table(DeTable::new()));
            match table.entry(spanned(section)).or_insert_with(empty).get_mut() {
                DeValue::Table(inner) => table = inner,
                _ => {
                    let text = "is not a section, so its keys cannot be overridden; edit the file";
                    problems.add(variable.location.clone(), section.clone(), text);
                    return;
                }
            }
        }
        table.insert(spanned(key), variable.value());
    }

    /// Reinterprets a variable's value as a string if it looks like a number but a string is expected. Returns whether
    /// anything changed.
    fn take_as_text(&mut self, path: &[Step], span: &Range<usize>) -> bool {
        let Some(variable) = self.variable(span) else { return false };
        let Some(value) = at(&mut self.root, path) else { return false };
        if value.get_ref().is_str() || value.get_ref().is_table() {
            return false;
        }
        *value = variable.text_value();
        true
    }
}

fn entry<'t, 'i>(table: &'t DeTable<'i>, name: &str) -> Option<&'t Spanned<DeValue<'i>>> {
    table.iter().find(|(key, _)| key.get_ref() == name).map(|(_, value)| value)
}

fn at<'t, 'i>(table: &'t mut DeTable<'i>, path: &[Step]) -> Option<&'t mut Spanned<DeValue<'i>>> {
    let (Step::Key(first), rest) = path.split_first()? else { return None };
    let (_, mut value) = table.iter_mut().find(|(key, _)| key.get_ref() == first.as_str())?;
    for step in rest {
        value = match (value.get_mut(), step) {
            (DeValue::Table(table), Step::Key(name)) => {
                table.iter_mut().find(|(key, _)| key.get_ref() == name.as_str())?.1
            }
            (DeValue::Array(array), Step::Index(index)) => array.get_mut(*index)?,
            _ => return None,
        };
    }
    Some(value)
}

fn remove(root: &mut DeTable<'_>, path: &[Step]) {
    let Some((last, parents)) = path.split_last() else { return };
    let table = match at(root, parents).map(Spanned::get_mut) {
        Some(DeValue::Table(table)) => table,
        Some(DeValue::Array(array)) => {
            // Removing one element would renumber the others, so the whole list is discarded.
            *array = toml::de::DeArray::new();
            return;
        }
        Some(_) => return,
        None => root,
    };
    if let Step::Key(name) = last {
        table.remove(name.as_str());
    }
}

/// The path of the deepest key or value at `span`.
fn find(root: &DeTable<'_>, span: &Range<usize>) -> Option<Vec<Step>> {
    for (key, value) in root.iter() {
        let mut path = vec![Step::Key(key.get_ref().to_string())];
        if key.span() == *span {
            return Some(path);
        }
        if let Some(rest) = find_in(value, span) {
            path.extend(rest);
            return Some(path);
        }
    }
    None
}

fn find_in(value: &Spanned<DeValue<'_>>, span: &Range<usize>) -> Option<Vec<Step>> {
    let inner = match value.get_ref() {
        DeValue::Table(table) => find(table, span),
        DeValue::Array(array) => array.iter().enumerate().find_map(|(index, element)| {
            let rest = find_in(element, span)?;
            Some([vec![Step::Index(index)], rest].concat())
        }),
        _ => None,
    };
    inner.or_else(|| (value.span() == *span).then(Vec::new))
}

fn line(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

fn dotted(path: &[Step]) -> String {
    let words: Vec<String> = path
        .iter()
        .map(|step| match step {
            Step::Key(key) => key.clone(),
            Step::Index(index) => index.to_string(),
        })
        .collect();
    words.join(".")
}
