//! `synapsedb config`: shows and changes the cluster configuration, and checks configuration files.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;
use serde_json::Value;
use synapsedb_cluster::os::files::{remove, write_atomic};
use synapsedb_core::ids::NodeId;
use synapsedb_ops::cluster_config::body::{ConfigBody, ConfigChange, EffectiveBody, Values};
use synapsedb_ops::cluster_config::text;
use synapsedb_ops::config::{self, flat};
use synapsedb_ops::layout::Cluster;

use super::output::{Format, Output, table};
use super::{DataDir, FAILURE, api, eprint_line, print_line};

const EDIT_HELP: &str = "# The cluster configuration has the sections of agent.toml. PostgreSQL parameters belong in\n\
                         # [postgres.settings], and those of node 2 alone in [overrides.2.postgres.settings].\n\n";

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Show the cluster configuration and pending restarts, or the values on each node
    #[command(visible_alias = "get")]
    Show {
        /// Show the value and source of this key, parameter or section on each node
        key: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Set keys or PostgreSQL parameters on all nodes
    Set {
        /// KEY VALUE or KEY=VALUE, such as work_mem=64MB router.pool_size=50
        #[arg(required = true, value_name = "SETTING", allow_negative_numbers = true)]
        settings: Vec<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Remove keys from the cluster configuration
    Unset {
        /// Keys or PostgreSQL parameters
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Edit the cluster configuration in $VISUAL or $EDITOR
    Edit {
        /// Replace the configuration with this file instead; - reads standard input
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        data: DataDir,
    },
    /// Print OK, or every error in a configuration file
    Check {
        /// Path of the agent's TOML configuration file
        file: PathBuf,
    },
}

#[derive(clap::Args)]
pub(super) struct Target {
    /// Only this node
    #[arg(long, value_name = "N")]
    node: Option<NodeId>,
    #[command(flatten)]
    data: DataDir,
    #[command(flatten)]
    format: Format,
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Show { key: None, target } if target.node.is_none() => show(target)?,
        Command::Show { key, target } => show_values(key.as_deref(), target)?,
        Command::Set { settings, target } => set(assignments(settings)?, target)?,
        Command::Unset { keys, target } => {
            set(keys.iter().map(|key| (key.clone(), Value::Null)).collect(), target)?
        }
        Command::Edit { file, data } => edit(file.as_deref(), data)?,
        Command::Check { file } => return Ok(check(file)),
    }
    Ok(ExitCode::SUCCESS)
}

/// Gets a route that queries all members.
pub(super) fn get<T: DeserializeOwned>(cluster: &Cluster, path: &str) -> Result<T> {
    let (node, _) = api::get_first(cluster, "/health")?;
    Ok(serde_json::from_value(api::get_within(node, path, api::LONG)?)?)
}

fn check(file: &Path) -> ExitCode {
    match config::check_file(file) {
        Ok(notes) => {
            print_line("OK");
            notes.iter().for_each(|note| eprint_line(format_args!("Note: {note}")));
            ExitCode::SUCCESS
        }
        Err(error) => {
            print_line(format_args!("{error:#}"));
            ExitCode::from(FAILURE)
        }
    }
}

/// The output is valid input for `edit --file`.
fn show(target: &Target) -> Result<()> {
    let body: ConfigBody = get(&target.data.cluster()?, "/config")?;
    if target.format.is_json() {
        print_line(serde_json::to_string_pretty(&body)?);
        return Ok(());
    }
    print_line(format_args!("# Cluster configuration, version {}", body.version));
    match text::render(&body)?.as_str() {
        "" => print_line(
            "# Nothing is set. `synapsedb config show --node N` lists the settings of a node.",
        ),
        document => print_line(document),
    }
    node_states(&body).lines().for_each(|line| print_line(format_args!("# {line}")));
    Ok(())
}

fn show_values(name: Option<&str>, target: &Target) -> Result<()> {
    let mut body: EffectiveBody = get(&target.data.cluster()?, "/config/effective")?;
    body.errors.iter().for_each(eprint_line);
    if let Some(node) = target.node {
        body.settings.retain(|setting| setting.node == node.get());
        ensure!(
            !body.settings.is_empty(),
            "node {node} is not a member or did not report its settings"
        );
    }
    let key = name.map(flat::full_key);
    body.settings.retain(|setting| match &key {
        Some(key) => setting
            .key
            .strip_prefix(key)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('.')),
        None => {
            setting.pending_restart || !["default", "server"].contains(&setting.source.as_str())
        }
    });
    ensure!(!body.settings.is_empty(), "{} is unknown or has no value", name.unwrap_or_default());
    body.settings.sort_by(|a, b| a.key.cmp(&b.key));
    let rows = body.settings.iter().map(|setting| {
        let (node, pending) = (
            setting.node.to_string(),
            if setting.pending_restart { "pending restart" } else { "" },
        );
        [flat::short_key(&setting.key), &node, &setting.value, &setting.source, pending]
            .map(str::to_owned)
            .into()
    });
    print_line(match target.format.get() {
        Output::Table => table(["KEY", "NODE", "VALUE", "SOURCE", ""], rows.collect()),
        Output::Json => serde_json::to_string_pretty(&body)?,
    });
    Ok(())
}

/// Accepts `KEY VALUE`, `KEY=VALUE` and `KEY = VALUE`. A value can have the single quotes of `postgresql.conf`.
fn assignments(words: &[String]) -> Result<Values> {
    let (mut values, mut words) = (Values::new(), words.iter().map(String::as_str).peekable());
    while let Some(word) = words.next() {
        let (key, value) = match word.split_once('=') {
            Some((key, value)) => (key.trim(), value.trim_start()),
            None => {
                words.next_if_eq(&"=");
                (
                    word,
                    words
                        .next()
                        .with_context(|| format!("no value for \"{word}\"; nothing was changed"))?,
                )
            }
        };
        let quoted = value.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\''));
        values.insert(
            key.to_owned(),
            quoted.map_or_else(|| value.to_owned(), |text| text.replace("''", "'")).into(),
        );
    }
    Ok(values)
}

fn set(values: Values, target: &Target) -> Result<()> {
    let mut change = ConfigChange::default();
    *change.scope(target.node) = values;
    submit(&target.data.cluster()?, &change, target.format.get())
}

fn edit(file: Option<&Path>, data: &DataDir) -> Result<()> {
    // Read first: root then acts as the owner of the cluster directory, who might not have access to the file.
    let given = file.map(read).transpose()?;
    let cluster = data.cluster()?;
    let current: ConfigBody = get(&cluster, "/config")?;
    let apply = |edited: &str| {
        let change = text::difference(&current, edited)
            .context("invalid configuration; nothing was changed")?;
        if change.settings.is_empty() && change.overrides.is_empty() {
            print_line("The configuration is unchanged.");
            return Ok(());
        }
        submit(&cluster, &change, Output::Table)
    };
    if let Some(given) = given {
        return apply(&given);
    }
    let draft = std::env::temp_dir()
        .join(format!("synapsedb-config-{}.toml", uuid::Uuid::new_v4().simple()));
    write_atomic(&draft, format!("{EDIT_HELP}{}", text::render(&current)?).as_bytes(), 0o600)?;
    if let Err(error) = run_editor(&draft) {
        return remove(&draft).and(Err(error));
    }
    apply(&read(&draft)?).inspect_err(|_| {
        eprint_line(format_args!(
            "Your edits are saved. To retry: synapsedb config edit --file {}",
            draft.display()
        ));
    })?;
    remove(&draft)
}

fn read(file: &Path) -> Result<String> {
    let text = if file == Path::new("-") {
        std::io::read_to_string(std::io::stdin())
    } else {
        std::fs::read_to_string(file)
    };
    let text = text.with_context(|| format!("could not read {}", file.display()))?;
    ensure!(
        !text.trim().is_empty(),
        "the input is empty; nothing was changed. To remove all keys, leave a comment"
    );
    Ok(text)
}

fn run_editor(file: &Path) -> Result<()> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let editor =
        variable("VISUAL").or_else(|| variable("EDITOR")).unwrap_or_else(|| "vi".to_owned());
    let script = format!("{editor} \"$1\"");
    let status = std::process::Command::new("sh").args(["-c", &script, "sh"]).arg(file).status()?;
    ensure!(
        status.success(),
        "editor \"{editor}\" failed ({status}); nothing was changed. Set EDITOR, or use --file"
    );
    Ok(())
}

fn submit(cluster: &Cluster, change: &ConfigChange, output: Output) -> Result<()> {
    let body: ConfigBody = serde_json::from_value(api::post_to_any(
        cluster,
        "/config",
        &serde_json::to_value(change)?,
    )?)?;
    if output == Output::Json {
        print_line(serde_json::to_string_pretty(&body)?);
        return Ok(());
    }
    print_line(format_args!(
        "Saved version {} of the cluster configuration.\n{}",
        body.version,
        node_states(&body)
    ));
    for (node, own) in &body.overrides {
        for name in change.settings.keys().filter(|name| own.contains_key(&flat::full_key(name))) {
            print_line(format_args!("Node {node} keeps its override for {name}."));
        }
    }
    Ok(())
}

fn node_states(body: &ConfigBody) -> String {
    let mut lines: Vec<_> =
        body.rollback.iter().map(|rollback| format!("Warning: {rollback}")).collect();
    for node in &body.nodes {
        let pending: Vec<_> = node.pending_restart.iter().map(|key| flat::short_key(key)).collect();
        let state = match node.version {
            None => "no response; the node applies the configuration when it returns".to_owned(),
            Some(version) if version < body.version => format!("still at version {version}"),
            Some(_) if !pending.is_empty() => format!("pending restart: {}", pending.join(", ")),
            Some(_) if node.problems.is_empty() => "in effect".to_owned(),
            Some(_) => "not fully in effect".to_owned(),
        };
        lines.push(format!("Node {}: {state}", node.node));
        lines.extend(node.overridden.iter().map(|key| format!("  overrides {key} in agent.toml")));
        lines.extend(node.problems.iter().map(|problem| format!("  {problem}")));
        lines.extend(node.host_rule_warnings.iter().map(|text| format!("  Warning: {text}")));
    }
    if body.nodes.iter().any(|node| !node.pending_restart.is_empty()) {
        lines.push(
            "Run `synapsedb update run` to apply the pending settings in a rolling restart."
                .to_owned(),
        );
    }
    lines.join("\n")
}
