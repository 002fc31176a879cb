// The jobs, with their steps and progress.

import { actionButton } from "../actions.js";
import { readCluster } from "../api.js";
import { h } from "../dom.js";
import { badge, card, code, note, progress, table, time } from "../widgets.js";

/**
 * @typedef {{name: string, state: string, node: ?number, message: ?string}} Step
 * @typedef {{id: string, kind: string, title: string, state: string, submitted_at: string, finished_at: ?string,
 *   steps: Step[], progress: ?{done: number, total: number, activity: string}}} Job
 */

/** @type {Record<string, string>} */
const TONES = { running: "info", cancelling: "warn", succeeded: "good", failed: "bad" };

export function jobsPage() {
  /** @type {import("../api.js").Resource<{jobs: Job[]}>} */
  const source = readCluster("/jobs");
  const jobs = source.data?.jobs ?? [];
  const finished = jobs.filter((job) => job.finished_at).reverse();
  const rows = jobs.filter((job) => !job.finished_at).map(runningRow);
  return [
    card("Running jobs", [source], () => table(["Job", "Title", "State", "Step", "Progress", "Action"], rows)),
    card("Finished jobs", [source], () => finished.length ? finished.map(details) : note("None.")),
  ];
}

/** @type {(job: Job) => import("../dom.js").Child[]} */
function runningRow(job) {
  const index = job.steps.findIndex((step) => ["running", "pending"].includes(step.state));
  return [
    job.id,
    job.title,
    badge(job.state, TONES[job.state]),
    `${index + 1} of ${job.steps.length}: ${job.steps[index]?.name}`,
    job.progress && [job.progress.total > 0 && progress(job.progress.done, job.progress.total), job.progress.activity],
    actionButton("Cancel job", {
      question: `Cancel job ${job.id} (${job.title})?`,
      effect: job.kind === "link" ? "This removes the link." : "Its finished steps are not undone.",
      route: `/jobs/${job.id}/cancel`,
    }),
  ];
}

/** @type {(job: Job) => Element} */
function details(job) {
  const steps = job.steps.map((
    it,
  ) => [it.name, it.node, badge(it.state, TONES[it.state]), it.message && code(it.message)]);
  const summary = h(
    "summary",
    {},
    time(job.finished_at),
    badge(job.state, TONES[job.state]),
    h("b", {}, job.title),
    code(job.id),
  );
  return h("details", { "data-key": job.id }, summary, table(["Step", "Node", "State", "Result"], steps));
}
