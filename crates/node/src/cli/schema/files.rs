//! Finds, orders and decodes migration files.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use synapsedb_schema::migration::File;

/// The names that Prisma and Diesel give to the file in each migration's own directory.
const GENERIC_NAMES: [&str; 2] = ["migration.sql", "up.sql"];
/// Subdirectories with these names contain the files that undo migrations.
const UNDO_DIRECTORIES: [&str; 4] = ["down", "revert", "rollback", "undo"];
/// Ends the search in a loop of symbolic links.
const DEPTH_MAX: usize = 16;

/// A part of a name in natural order. Numbers are compared by their length without leading zeros, then by their digits.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Segment {
    /// Follows the version, so that 1 precedes 1.1.
    EndOfVersion,
    Number(usize, String),
    Text(String),
}

/// Reads a file, or the migration files of a directory and its subdirectories in the order of their names.
pub(super) fn read(path: &Path) -> Result<Vec<File>> {
    let path = std::path::absolute(path).context("invalid path")?;
    let mut paths = Vec::new();
    if path.is_dir() {
        search(&path, 0, &mut paths)?;
        ensure!(
            !paths.is_empty(),
            "directory {} contains no migration files (*.sql)",
            path.display()
        );
    } else {
        ensure!(
            !has_up_file(&path),
            "cannot apply {}: it undoes a migration, which the history would still list as applied; put its \
             statements into a new migration",
            file_name(&path)
        );
        paths.push(path);
    }
    let read_one = |path: &PathBuf| {
        let context = || format!("could not read {}", path.display());
        let sql = decode(&std::fs::read(path).with_context(context)?).with_context(context)?;
        Ok(File { name: name(path), sql })
    };
    let mut files = paths.iter().map(read_one).collect::<Result<Vec<_>>>()?;
    files.sort_by_cached_key(|file| sort_key(&file.name));
    Ok(files)
}

fn search(directory: &Path, depth: usize, found: &mut Vec<PathBuf>) -> Result<()> {
    let context = || format!("could not read directory {}", directory.display());
    ensure!(depth <= DEPTH_MAX, "{}: too many levels of subdirectories", context());
    for entry in std::fs::read_dir(directory).with_context(context)? {
        let path = entry.with_context(context)?.path();
        let name = file_name(&path);
        if name.starts_with('.') || UNDO_DIRECTORIES.contains(&name.to_ascii_lowercase().as_str()) {
            continue;
        } else if path.is_dir() {
            search(&path, depth + 1, found)?;
        } else if is_migration(&name) && !has_up_file(&path) {
            found.push(path);
        }
    }
    Ok(())
}

fn is_migration(name: &str) -> bool {
    name.to_ascii_lowercase().ends_with(".sql") && !File::is_undo(name)
}

/// Whether this is the undo file of a pair such as `1-a-up.sql` and `1-a-down.sql`, unlike `V2__scale_down.sql`.
fn has_up_file(path: &Path) -> bool {
    let name = file_name(path);
    name.strip_suffix("down.sql")
        .filter(|stem| stem.ends_with(['-', '_']) && !stem.starts_with("R__"))
        .is_some_and(|stem| path.with_file_name(format!("{stem}up.sql")).exists())
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The name in the history, which does not depend on how the file was found.
fn name(path: &Path) -> String {
    let name = file_name(path);
    match path.parent().filter(|_| GENERIC_NAMES.contains(&name.as_str())) {
        Some(parent) => format!("{}/{name}", file_name(parent)),
        None => name,
    }
}

fn starts_with_digit(text: &str) -> bool {
    text.starts_with(|character: char| character.is_ascii_digit())
}

/// Returns the sort key of a file name. Names that begin with a version come first, ordered by that version.
fn sort_key(name: &str) -> (Vec<Segment>, String) {
    // As in Flyway, `R__view.sql` precedes `R__view2.sql`.
    let stem = name.strip_suffix(".sql").filter(|_| name.starts_with("R__")).unwrap_or(name);
    let mut rest =
        stem.strip_prefix(['V', 'v']).filter(|rest| starts_with_digit(rest)).unwrap_or(stem);
    let (mut segments, mut is_version) = (Vec::new(), starts_with_digit(rest));
    while !rest.is_empty() {
        let is_number = starts_with_digit(rest);
        let end = rest.find(|character: char| character.is_ascii_digit() != is_number);
        let (run, after) = rest.split_at(end.unwrap_or(rest.len()));
        rest = after;
        if is_number {
            let digits = run.trim_start_matches('0');
            segments.push(Segment::Number(digits.len(), digits.to_owned()));
        } else if !(is_version && matches!(run, "." | "_")) {
            segments.extend(std::mem::take(&mut is_version).then_some(Segment::EndOfVersion));
            segments.push(Segment::Text(run.to_lowercase()));
        }
    }
    (segments, name.to_owned())
}

/// Decodes UTF-8 or UTF-16. Without a byte order mark, UTF-16 is recognized by its first character, which is ASCII.
fn decode(bytes: &[u8]) -> Result<String> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let units: Vec<u16> = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]])).collect();
        let text = String::from_utf16(&units).ok().filter(|_| units.len() * 2 == bytes.len());
        text.context("invalid UTF-16. Save the file as UTF-8")
    };
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let valid = &bytes[..error.utf8_error().valid_up_to()];
            let line = valid.split(|byte| *byte == b'\n').count();
            anyhow!("line {line} is not valid UTF-8. Save the file as UTF-8")
        })?,
    };
    ensure!(!text.contains('\0'), "the file contains a NUL character. Save the file as UTF-8 text");
    let text = text.trim_start_matches('\u{feff}');
    Ok(if text.contains('\n') { text.to_owned() } else { text.replace('\r', "\n") })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn names_sort_by_version() {
        let flyway =
            ["V1__b.sql", "V1.1__a.sql", "V1_2__a.sql", "V2__x.sql", "V10__a.sql", "R__view.sql"];
        let numbered = [
            "001_z.up.sql",
            "2_y.sql",
            "010_x.sql",
            "20250101120000_a/migration.sql",
            "a2.sql",
            "a10.sql",
        ];
        for expected in [flyway, numbered] {
            let mut names = expected;
            names.reverse();
            names.sort_by_key(|name| sort_key(name));
            assert_eq!(names, expected);
        }
        for undo in ["1_a.down.sql", "down.sql", "U1__a.sql", "notes.txt"] {
            assert!(!is_migration(undo), "{undo}");
        }
        assert!(is_migration("Users.SQL"));
    }

    #[test]
    fn directories_of_undo_files_are_ignored() {
        let root = tempfile::tempdir().unwrap();
        for name in ["up", "down", "Rollback"] {
            let directory = root.path().join(name);
            std::fs::create_dir(&directory).unwrap();
            std::fs::write(directory.join("1_orders.sql"), name).unwrap();
        }
        let texts: Vec<_> = read(root.path()).unwrap().into_iter().map(|file| file.sql).collect();
        assert_eq!(texts, ["up"]);
    }

    #[test]
    fn unicode_encodings_are_decoded_and_others_refused() {
        let text = "select 'é😀';\r\n";
        for text_with_mark in [text.to_owned(), format!("\u{feff}{text}")] {
            let encode = |bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
                text_with_mark.encode_utf16().flat_map(bytes).collect()
            };
            for bytes in [
                text_with_mark.clone().into_bytes(),
                encode(u16::to_le_bytes),
                encode(u16::to_be_bytes),
            ] {
                assert_eq!(decode(&bytes).unwrap(), text);
            }
        }
        assert!(
            decode(b"select 1;\nselect '\xe9';").unwrap_err().to_string().starts_with("line 2 ")
        );
    }
}
