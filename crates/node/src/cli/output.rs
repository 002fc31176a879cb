//! Output formats, tables and confirmation prompts.

use std::io::{IsTerminal as _, Write as _};

use anyhow::{Result, bail};
use serde_json::Value;

use super::{DataDir, DatabaseSelection, print_line};

/// The output format of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Output {
    /// Aligned text
    Table,
    /// JSON
    Json,
}

/// The options that select the output format.
#[derive(clap::Args)]
pub(super) struct Format {
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Same as --output json
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

/// The options of a command that reports on a cluster.
#[derive(clap::Args)]
pub(super) struct Options<D: clap::Args = DataDir> {
    #[command(flatten)]
    pub(super) data: D,
    #[command(flatten)]
    pub(super) format: Format,
}

/// The options of a command that reports on one database.
pub(super) type DatabaseOptions = Options<DatabaseSelection>;

impl Format {
    pub(super) fn get(&self) -> Output {
        if self.json { Output::Json } else { self.output }
    }

    pub(super) fn is_json(&self) -> bool {
        self.get() == Output::Json
    }
}

impl<D: clap::Args> Options<D> {
    pub(super) fn print<T: serde::Serialize>(
        &self,
        body: &T,
        as_text: impl Fn(&T) -> String,
    ) -> Result<()> {
        print_line(if self.format.is_json() {
            serde_json::to_string_pretty(body)?
        } else {
            as_text(body)
        });
        Ok(())
    }
}

/// Prompts for confirmation. Fails without a terminal, where the caller must specify `--yes`.
pub(super) fn confirm(question: &str) -> Result<()> {
    if !std::io::stdin().is_terminal() {
        bail!("{question} Specify --yes to confirm; nothing was changed");
    }
    prompt(question)
}

/// Prints the question, and fails unless the user types `yes`.
pub(super) fn prompt(question: &str) -> Result<()> {
    print!("{question} Type yes: ");
    std::io::stdout().flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    if answer.trim() != "yes" {
        bail!("nothing was changed");
    }
    Ok(())
}

/// Formats a JSON field; a missing or null field is a dash.
pub(super) fn field(value: &Value, name: &str) -> String {
    match value.get(name) {
        None | Some(Value::Null) => "-".to_owned(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// The elements of a JSON array field; a missing field has none.
pub(super) fn items<'a>(value: &'a Value, name: &str) -> &'a [Value] {
    value[name].as_array().map_or(&[], Vec::as_slice)
}

/// Renders a table without borders.
pub(super) fn table(header: impl Into<comfy_table::Row>, rows: Vec<Vec<String>>) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING);
    table.set_header(header);
    table.add_rows(rows);
    table.to_string()
}

/// Statements and GIDs come from clients, and can contain terminal control sequences.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
