// The backups, and a timeline of the ranges that point-in-time recovery can reach.

import { actionButton } from "../actions.js";
import { readCluster } from "../api.js";
import { h } from "../dom.js";
import { bytes, duration, timestamp } from "../format.js";
import { badge, card, code, figures, note, problems, progress, table, time } from "../widgets.js";

/** @import { Resource } from "../api.js" */
/**
 * @typedef {{id: string, node: number, point_at: string, stored_bytes: number, based_on: ?string}} Backup
 * @typedef {{from: string, to: string}} Range
 * @typedef {{recoverable: Range[], gaps: Range[], problems: string[]}} Coverage
 * @typedef {{name: string, at: string}} Point
 * @typedef {{last: ?Backup, running: ?{phase: string, bytes: number, of_bytes: ?number}, failure: ?{reason: string},
 *   drill: ?{failure: ?string}, archive: {delay_seconds: ?number, problem: ?string}, unshared?: ?string}} Status
 */

/** These routes read the backup store. */
const STORE_INTERVAL_MS = 60000;

export function backupsPage() {
  /** @type {Resource<Status>} */
  const status = readCluster("/backup/status");
  // The fragment is not sent. It makes a new backup appear at once.
  const latest = `#${status.data?.last?.id}`;
  /** @type {Resource<{backups: Backup[]}>} */
  const list = readCluster(`/backup/list${latest}`, STORE_INTERVAL_MS);
  /** @type {Resource<Coverage>} */
  const ranges = readCluster(`/backup/ranges${latest}`, STORE_INTERVAL_MS);
  /** @type {Resource<{points: Point[]}>} */
  const named = readCluster("/backup/points", STORE_INTERVAL_MS);
  const [backups, points] = [list.data?.backups ?? [], named.data?.points ?? []];
  const rows = backups.map((
    it,
  ) => [it.id, time(it.point_at), it.based_on ? "incremental" : "full", bytes(it.stored_bytes)]);
  const action = status.data?.running
    ? actionButton("Cancel backup", {
      question: "Cancel the running backup?",
      effect: "Earlier backups remain.",
      route: "/backup/cancel",
    })
    : actionButton("Back up now", {
      question: "Take a backup?",
      effect: "Clients are not blocked.",
      route: "/backup/create",
    });
  return [
    card("Status", [status], () => status.data && summary(status.data), action),
    card("Recoverable ranges", [ranges], () => ranges.data && timeline(ranges.data, backups, points)),
    h(
      "div",
      { class: "columns" },
      card("Backups", [list], () => table(["Backup", "Time", "Type", "Stored"], rows)),
      card("Restore points", [named], () => table(["Time", "Name"], points.map((it) => [time(it.at), it.name]))),
    ),
  ];
}

/** @type {(status: Status) => import("../dom.js").Child} */
function summary({ last, running, failure, drill, archive, unshared }) {
  return [
    figures({
      "Last backup": last ? timestamp(last.point_at) : "None",
      "WAL archive delay": duration(archive.delay_seconds && archive.delay_seconds * 1000),
      "Last restore test": !drill ? "None" : drill.failure ? "Failed" : "Passed",
    }),
    running && h("p", {}, running.of_bytes ? progress(running.bytes, running.of_bytes) : null, running.phase),
    problems([failure?.reason, drill?.failure, archive.problem, unshared]),
  ];
}

/** @type {(coverage: Coverage, backups: Backup[], points: Point[]) => import("../dom.js").Child} */
function timeline(coverage, backups, points) {
  const ranges = [
    ...coverage.recoverable.map((it) => ({ ...it, label: "recoverable", tone: "good" })),
    ...coverage.gaps.map((it) => ({ ...it, label: "gap", tone: "bad" })),
  ].sort((a, b) => Date.parse(a.from) - Date.parse(b.from));
  const marks = [
    ...backups.map((it) => ({ at: it.point_at, name: it.id, tone: "hue0", y: 12 })),
    ...points.map((it) => ({ ...it, tone: "hue2", y: 50 })),
  ];
  const times = [...ranges.flatMap((it) => [it.from, it.to]), ...marks.map((it) => it.at)].map(Date.parse);
  if (times.length === 0) return note("Nothing can be recovered yet. Take a backup.");
  const [start, end] = [Math.min(...times), Math.max(...times) + 1];
  const x = (/** @type {string} */ at) => 2 + 96 * (Date.parse(at) - start) / (end - start);
  return [
    h(
      "svg",
      { class: "timeline", role: "img", "aria-label": "Timeline of the ranges below" },
      ranges.map((it) =>
        h("rect", {
          class: `vertex ${it.tone}`,
          x: `${x(it.from)}%`,
          width: `${x(it.to) - x(it.from)}%`,
          y: 22,
          height: 18,
        })
      ),
      marks.map((it) =>
        h("circle", { class: `solid ${it.tone}`, cx: `${x(it.at)}%`, cy: it.y, r: 5 }, h("title", {}, it.name))
      ),
      h("text", { x: "2%", y: 72 }, timestamp(start).slice(0, 19)),
      h("text", { x: "98%", y: 72, "text-anchor": "end" }, timestamp(end).slice(0, 19)),
    ),
    h("p", { class: "row" }, badge("above: backups", "hue0"), badge("below: restore points", "hue2")),
    problems(coverage.problems),
    table(
      ["Range", "From", "To"],
      ranges.map((it) => [badge(it.label, it.tone), code(it.from), code(it.to)]),
      "No later WAL is archived yet.",
    ),
  ];
}
