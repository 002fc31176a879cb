//! `synapsedb completions` and `synapsedb man`, which are generated from the definition of the command line.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::CommandFactory as _;

use super::{Cli, print_line};

pub(super) fn completions(shell: clap_complete::Shell) -> Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "synapsedb", &mut script);
    print_line(String::from_utf8(script)?);
    Ok(ExitCode::SUCCESS)
}

pub(super) fn man_pages(dir: &Path) -> Result<ExitCode> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Cli::command(), dir))
        .with_context(|| format!("could not write the manual pages to {}", dir.display()))?;
    Ok(ExitCode::SUCCESS)
}
