//! Runs the steps of all jobs of this component, and decides which errors are final.

use std::sync::Arc;

use anyhow::Result;
use synapsedb_core::job::{Ending, LINK};
use synapsedb_jobs::{Assignment, StepError};

use crate::agent::{Context, Parameters};
use crate::cleanup;
use crate::import::{self, cutover};
use crate::link::{self, Links};
use crate::request::{Request, Task};

pub(crate) fn register(links: &Arc<Links>) {
    for kind in [import::KIND, cutover::KIND, LINK, link::VERIFY] {
        let shared = links.clone();
        links.agent.jobs.register(kind, move |step| run(shared.clone(), step));
    }
}

async fn run(links: Arc<Links>, step: Assignment) -> Result<String, StepError> {
    let (agent, parameters) = (&links.agent, step.parameters::<Parameters>()?);
    let context = Context::of(agent, &Request::open(&parameters.sealed, &agent.key_file)?.id)?;
    let (kind, name) =
        (&*step.job.definition.kind, step.job.current_step().map_or("", |step| &step.name));
    if let Some(skipped) = step.job.results.iter().find(|result| result.ending == Ending::Skipped) {
        return Err(StepError::Failed(format!("{}. {}", skipped.message, consequence(&step))));
    }
    let _active = context.keep_active().await?;
    if kind == cutover::KIND {
        return cutover::run(&context, &step, parameters.ignore_schema_changes).await;
    }
    let work = async {
        if kind == LINK && step.attempt().step == 0 {
            cleanup::finish_earlier_link(agent, &step.job).await?;
        }
        match &context.request.task {
            _ if name == cleanup::STEP => cleanup::finish(&context).await,
            Task::Import(options) => import::run(&context, options, &step, name).await,
            Task::Link(options) => links.run(&context, options, &step, name).await,
        }
    };
    let result: Result<String> = tokio::select! {
        biased;
        () = step.stopped() => return Err(StepError::Cancelled(consequence(&step).to_owned())),
        result = work => result,
    };
    result.map_err(|error| match Context::describe(&error) {
        message if step.attempt().step > 0 && is_temporary(&error) => {
            StepError::Retry(anyhow::anyhow!(message))
        }
        message => StepError::Failed(format!("{message}\n{}", consequence(&step))),
    })
}

/// Describes the state that remains if the job ends in this step.
fn consequence(step: &Assignment) -> &'static str {
    match &*step.job.definition.kind {
        _ if step.attempt().step == 0 => "Nothing was changed.",
        LINK => "The link is removed. Both sides keep their rows.",
        _ => {
            "The source's data is unchanged. The cluster keeps what was imported; `import --clean` starts again."
        }
    }
}

/// Whether a connection was lost, or the statement conflicted with a concurrent one.
fn is_temporary(error: &anyhow::Error) -> bool {
    if let Some(error) = error.downcast_ref::<tokio_postgres::Error>() {
        let temporary = ["08", "40", "55006", "55P03", "57"];
        return error
            .code()
            .is_none_or(|code| temporary.iter().any(|class| code.code().starts_with(class)));
    }
    error.is::<synapsedb_pg::Error>()
}
