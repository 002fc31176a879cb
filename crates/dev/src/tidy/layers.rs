//! Layers: a directory whose `mod.rs` lists its modules from the lowest to the highest keeps to that order.
//!
//! The list is a line of the module's documentation, ``**Layers:** `wire` ← `pool` · `route` ← `session` ``: a module
//! may use the modules left of an arrow before it. Modules separated by a dot do not use each other, and no module
//! uses the items that `mod.rs` itself defines: `mod.rs` is above all layers.

use std::collections::BTreeMap;

use super::lexer::{self, Code};
use super::{Finding, Source};

/// Where the list begins.
const MARK: &str = "**Layers:**";
/// Modules that may use any layer.
const FREE: [&str; 2] = ["tests", "testing"];

/// A directory with a list of layers.
struct Layered<'a> {
    face: &'a Source,
    /// The directory's module path from the root of its crate.
    path: Vec<String>,
    /// The layer number of each module.
    height: BTreeMap<String, usize>,
}

/// Reports every module that references another module in the same or a higher layer.
pub(super) fn check(files: &[Source]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for layered in files.iter().filter_map(Layered::read) {
        findings.extend(layered.undeclared());
        let folder = layered.face.folder();
        let below = files.iter().filter(|file| {
            file.is_rust() && file.path != layered.face.path && file.folder().starts_with(folder)
        });
        findings.extend(below.flat_map(|file| layered.judge(file)));
    }
    findings
}

impl<'a> Layered<'a> {
    fn read(face: &'a Source) -> Option<Self> {
        if !["mod.rs", "lib.rs"].contains(&face.name()) {
            return None;
        }
        let docs = face.text.lines().map_while(|line| line.strip_prefix("//!"));
        let list = docs.skip_while(|line| !line.contains(MARK)).take_while(|line| !line.is_empty());
        let list = list.collect::<Vec<_>>().join(" ");
        let (_, list) = list.split_once(MARK)?;
        let mut height = BTreeMap::new();
        for (level, names) in list.split('←').enumerate() {
            let names = names.split('`').skip(1).step_by(2);
            height.extend(names.map(|name| (name.to_owned(), level)));
        }
        Some(Self { face, path: module_path(face)?, height })
    }

    /// Reports the differences between the list of layers and the declared modules.
    fn undeclared(&self) -> Vec<Finding> {
        let code = lexer::code(&self.face.text);
        let declared = |line: &String| {
            let words = line.trim().strip_suffix(';')?;
            let name =
                words.strip_prefix("mod ").or_else(|| words.split_once(" mod ").map(|w| w.1));
            name.map(str::to_owned)
        };
        let declared: Vec<_> = code.lines.iter().filter_map(declared).collect();
        let unlisted = declared
            .iter()
            .filter(|name| !FREE.contains(&name.as_str()) && !self.height.contains_key(*name));
        let unlisted = unlisted.map(|name| format!("the module {name} is not among the layers"));
        let missing = self.height.keys().filter(|name| !declared.contains(name));
        let missing = missing.map(|name| format!("the layer {name} is no module of this folder"));
        unlisted.chain(missing).map(|message| self.face.at(1, message)).collect()
    }

    fn judge(&self, file: &Source) -> Vec<Finding> {
        let Some(path) = module_path(file) else { return Vec::new() };
        let free = path.iter().any(|part| FREE.contains(&part.as_str()));
        let Some(own) = path.get(self.path.len()).filter(|_| !free) else { return Vec::new() };
        let Some(height) = self.height.get(own) else { return Vec::new() };
        let mut findings = Vec::new();
        for (line, named) in named(&lexer::code(&file.text), &path) {
            let Some(inside) = named.strip_prefix(self.path.as_slice()) else { continue };
            let message = match inside.first() {
                Some(name) if name == own => continue,
                Some(name) => match self.height.get(name) {
                    Some(other) if other < height => continue,
                    Some(_) => format!("{own} may not know {name}: it is no lower layer of {MARK}"),
                    None => format!("{name} is defined above the layer {own}: put it below"),
                },
                None => format!("the layer {own} may not know the folder as a whole"),
            };
            findings.push(file.at(line + 1, message));
        }
        findings.dedup();
        findings
    }
}

/// The module path of a file from the root of its crate.
fn module_path(file: &Source) -> Option<Vec<String>> {
    let (_, inside) = file.path.strip_prefix("crates/")?.split_once("/src/")?;
    let mut path: Vec<_> = inside.trim_end_matches(".rs").split('/').map(str::to_owned).collect();
    if path.last().is_some_and(|last| ["mod", "lib", "main"].contains(&last.as_str())) {
        path.pop();
    }
    Some(path)
}

/// Every path of this crate that the code of a module names, with its line; paths are from the root of the crate.
fn named(code: &Code, module: &[String]) -> Vec<(usize, Vec<String>)> {
    let mut text = Vec::new();
    for (number, line) in code.lines.iter().enumerate().filter(|(number, _)| !code.test[*number]) {
        text.extend(line.chars().map(|c| (number, c)));
        text.push((number, '\n'));
    }
    let mut found = Vec::new();
    let mut at = 0;
    while at < text.len() {
        let first = word(&text, at);
        let begins = ["crate", "super"].contains(&first.as_str())
            && !is_visibility(&text, at)
            && text.get(at + first.len()).is_some_and(|(_, c)| *c == ':');
        if begins {
            let base = if first == "crate" { Vec::new() } else { up(module) };
            let mut end = at + first.len();
            tree(&text, &mut end, &base, &mut found);
            at = end.max(at + 1);
        } else {
            at += first.chars().count().max(1);
        }
    }
    found
}

fn up(module: &[String]) -> Vec<String> {
    module[..module.len().saturating_sub(1)].to_vec()
}

/// Whether the path at `at` specifies visibility in `pub(in …)`, which does not count as a use of the module.
fn is_visibility(text: &[(usize, char)], at: usize) -> bool {
    let before: String = text[at.saturating_sub(4)..at].iter().map(|(_, c)| *c).collect();
    before == "(in "
}

/// The identifier that begins at `at`, or an empty string if there is none.
fn word(text: &[(usize, char)], at: usize) -> String {
    text[at..].iter().map(|(_, c)| *c).take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// Reads what follows a path: `::name…`, `::{…, …}` or the end of it.
fn tree(
    text: &[(usize, char)],
    at: &mut usize,
    base: &[String],
    found: &mut Vec<(usize, Vec<String>)>,
) {
    let line = text.get(*at).or(text.last()).map_or(0, |(line, _)| *line);
    let char_at = |at: usize| text.get(at).map(|(_, c)| *c);
    let goes_on = char_at(*at) == Some(':') && char_at(*at + 1) == Some(':');
    if !goes_on {
        found.push((line, base.to_vec()));
        return;
    }
    *at += 2;
    if char_at(*at) != Some('{') {
        let name = word(text, *at);
        *at += name.chars().count();
        return segment(text, at, base, name, found);
    }
    *at += 1;
    loop {
        while char_at(*at).is_some_and(|c| c.is_whitespace() || c == ',') {
            *at += 1;
        }
        match char_at(*at) {
            None => return,
            Some('}') => {
                *at += 1;
                return;
            }
            Some(_) => {}
        }
        let name = word(text, *at);
        // Advances by at least one character, to skip a `*` or anything else that is not a path.
        *at += name.chars().count().max(1);
        segment(text, at, base, name, found);
        // `as another`
        while char_at(*at).is_some_and(|c| c != ',' && c != '}') {
            *at += 1;
        }
    }
}

fn segment(
    text: &[(usize, char)],
    at: &mut usize,
    base: &[String],
    name: String,
    found: &mut Vec<(usize, Vec<String>)>,
) {
    let next = match name.as_str() {
        "super" => up(base),
        "self" | "" => base.to_vec(),
        _ => base.iter().cloned().chain([name]).collect(),
    };
    tree(text, at, &next, found);
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACE: &str = "//! A folder.\n//!\n//! **Layers:** `low` ← `left` ·\n//! `right` ← `top`\n\nmod left;\n\
                        mod low;\nmod right;\npub mod top;\n#[cfg(test)]\nmod tests;\n";

    fn source(path: &str, text: &str) -> Source {
        Source { path: format!("crates/node/src/{path}"), text: text.to_owned() }
    }

    fn found(path: &str, text: &str) -> Vec<String> {
        let files = [source("a/mod.rs", FACE), source(path, text)];
        check(&files)
            .into_iter()
            .map(|finding| format!("{}: {}", finding.line, finding.message))
            .collect()
    }

    #[test]
    fn a_module_can_import_from_lower_layers() {
        assert!(
            found("a/top.rs", "use super::{left, low::{self, X as Y}};\nuse crate::b::C;\n")
                .is_empty()
        );
        assert!(
            found(
                "a/left/deep.rs",
                "use super::super::low;\nuse super::other;\nuse crate::a::left::X;\n"
            )
            .is_empty()
        );
        assert!(found("a/tests.rs", "use super::*;\n").is_empty());
        assert!(
            found("a/low.rs", "#[cfg(test)]\nmod tests {\n    use super::super::top::X;\n}\n")
                .is_empty()
        );
        assert!(found("a/low.rs", "pub(in crate::a) struct X;\n// super::top\n").is_empty());
    }

    #[test]
    fn imports_that_violate_the_layer_order_are_reported() {
        for (path, text, line, word) in [
            ("a/low.rs", "use super::top;\n", 1, "top"),
            ("a/left.rs", "\nuse super::{\n    low,\n    right::{A, B},\n};\n", 4, "right"),
            ("a/left/deep.rs", "fn f() { super::super::top::g() }\n", 1, "top"),
            ("a/low.rs", "use crate::{b, a::top::X};\n", 1, "top"),
            ("a/low.rs", "use super::Shared;\n", 1, "Shared"),
            ("a/low.rs", "use super::*;\n", 1, "whole"),
            ("a/low.rs", "use crate::a;\n", 1, "whole"),
        ] {
            let found = found(path, text);
            assert!(
                !found.is_empty()
                    && found
                        .iter()
                        .all(|one| one.starts_with(&format!("{line}: ")) && one.contains(word)),
                "{text}: {found:?}"
            );
        }
    }

    #[test]
    fn the_layer_list_must_match_the_declared_modules() {
        let face = FACE.replace("mod right;\n", "mod wrong;\n");
        let found = check(&[source("a/mod.rs", &face)]);
        assert_eq!(found.len(), 2, "{found:?}");
    }
}
