// The lag matrix, links, quarantined changes and conflicts.

import { actionButton } from "../actions.js";
import { inDatabase, readAll, readCluster, replication, session, view } from "../api.js";
import { h, valueOf } from "../dom.js";
import { bytes, duration } from "../format.js";
import { badge, card, code, NEEDS_TOKEN, note, problems, streamTone, table, time } from "../widgets.js";

/** @import { Resource } from "../api.js" */
/**
 * @typedef {?Record<string, unknown>} Row
 * @typedef {{id: number, at: string, schema_name: ?string, table_name: ?string}} Entry
 * @typedef {Entry & {type: string, resolution: string, policy: ?string, key: Row, local_row: Row, remote_row: Row,
 *   local_node: ?number, remote_node: ?number, detail: ?string}} Conflict
 * @typedef {Entry & {kind: string, old_row: Row, new_row: Row, statement: ?string, reason: ?string}} Change
 * @typedef {{name: string, remote: string, inbound_lag_bytes: ?number, outbound_lag_bytes: ?number,
 *   problems: string[]}} Link
 */

const PAGE = 25;
const LIMIT_MAX = 400;
const LIST_INTERVAL_MS = 15000;
const filter = { table: "", limit: PAGE };
/**
 * The expanded conflicts. They stay on the page while newer ones arrive.
 * @type {Map<string, Conflict>}
 */
const expanded = new Map();
addEventListener("hashchange", () => expanded.clear());

export function replicationPage() {
  return [card("Lag", [replication()], matrix), links(), quarantine(), conflicts()];
}

function matrix() {
  const rows = replication().data?.matrix ?? [];
  const cells = rows.map(({ node, lanes }) => [
    `to node ${node}`,
    ...rows.map(({ node: origin }) => {
      const stream = lanes?.find((it) => it.origin === origin);
      const tone = streamTone(stream);
      const text = stream?.lag_bytes == null ? "down" : tone === "bad" ? stream.state : duration(stream.lag_ms);
      return origin === node ? null : h("span", { title: bytes(stream?.lag_bytes) }, badge(text, tone));
    }),
  ]);
  const details = rows.flatMap(({ node, lanes }) =>
    (lanes ?? []).map((it) =>
      streamTone(it) === "bad" && it.detail && `Node ${it.origin} to node ${node}: ${it.detail}`
    )
  );
  return [
    h("div", { class: "matrix" }, table(["Stream", ...rows.map(({ node }) => `from ${node}`)], cells)),
    problems(details),
  ];
}

function links() {
  /** @type {Resource<{links: Link[]}>} */
  const source = readCluster("/links");
  const rows = (source.data?.links ?? []).map((it) => [
    it.name,
    it.remote,
    bytes(it.inbound_lag_bytes),
    bytes(it.outbound_lag_bytes),
    problems(it.problems) || (it.inbound_lag_bytes == null ? badge("starting") : badge("replicating", "good")),
  ]);
  return rows.length > 0 &&
    card("pglogical links", [source], () => table(["Link", "Remote", "Lag in", "Lag out", "State"], rows));
}

/** @type {(entry: Entry) => string} */
function tableName(entry) {
  return entry.table_name ? `${entry.schema_name}.${entry.table_name}` : "–";
}

function quarantine() {
  /** @type {(Resource<{quarantined: Change[], more: boolean}> & {node: number})[]} */
  const sources = readAll(inDatabase("/replication/quarantine", { limit: "10" }), LIST_INTERVAL_MS);
  const rows = sources.flatMap(({ node, data }) =>
    (data?.quarantined ?? []).map((it) => [
      time(it.at),
      node,
      tableName(it),
      [it.kind, code(it.statement ?? it.new_row ?? it.old_row ?? "")],
      it.reason ?? NEEDS_TOKEN,
      actionButton("Retry", {
        question: `Retry change ${it.id} on node ${node}?`,
        effect: "If the change still fails, it stays in the quarantine.",
        route: inDatabase(`/replication/quarantine/${it.id}/retry`),
        node,
      }),
    ])
  );
  return card("Quarantine", sources, () => [
    table(["Time", "Node", "Table", "Change", "Reason", "Action"], rows, "No changes are quarantined."),
    sources.some((it) => it.data?.more) && note("These are the oldest ten of each node."),
  ]);
}

function conflicts() {
  /** @type {(Resource<{conflicts: Conflict[], more: boolean}> & {node: number})[]} */
  const sources = readAll(
    inDatabase("/replication/conflicts", { table: filter.table, limit: `${filter.limit}` }),
    LIST_INTERVAL_MS,
  );
  const all = sources.flatMap(({ node, data }) => (data?.conflicts ?? []).map((it) => ({ ...it, node })));
  const newest = all.sort((a, b) => Date.parse(b.at) - Date.parse(a.at)).slice(0, filter.limit);
  const shown = new Map([...new Map(newest.map((it) => [`${it.node}/${it.id}`, it])), ...expanded]);
  const change = (/** @type {Partial<typeof filter>} */ values) => {
    Object.assign(filter, values);
    expanded.clear();
    view.changed();
  };
  const search = h("input", {
    type: "search",
    placeholder: "Table name",
    "aria-label": "Table name",
    value: filter.table,
    onchange: (event) => change({ table: valueOf(event).trim(), limit: PAGE }),
  });
  const hasMore = all.length > filter.limit || sources.some((it) => it.data?.more);
  const more = filter.limit < LIMIT_MAX
    ? h("button", { onclick: () => change({ limit: 4 * filter.limit }) }, "Show more")
    : note("The table synapsedb.conflict has the older conflicts.");
  const list = () => shown.size ? [h("div", {}, [...shown].map(conflict)), hasMore && more] : note("No conflicts.");
  return card("Conflicts", sources, list, search);
}

/** @type {(entry: [string, Conflict]) => Element} */
function conflict([id, it]) {
  const ontoggle = (/** @type {Event} */ event) => {
    if (Object(event.target).open) expanded.set(id, it);
    else expanded.delete(id);
    view.changed();
  };
  const isPrivileged = session().data?.privileged;
  const summary = h(
    "summary",
    {},
    time(it.at),
    h("b", {}, tableName(it)),
    isPrivileged && it.key && code(it.key),
    badge(it.type),
    h("span", { class: "muted" }, id),
  );
  return h(
    "details",
    { "data-key": id, ontoggle },
    summary,
    expanded.has(id) && (isPrivileged ? bothRows(it) : note(NEEDS_TOKEN)),
  );
}

/** @type {(conflict: Conflict) => Element[]} */
function bothRows(it) {
  const rows = Object.keys({ ...it.local_row, ...it.remote_row }).map((column) => {
    const values = [it.local_row, it.remote_row].map((row) => JSON.stringify(row?.[column]));
    return [values[0] === values[1] ? column : h("mark", { class: "warn" }, `${column} ≠`), ...values.map(code)];
  });
  return [
    note(`Resolution: ${it.resolution}${it.policy ? `, by ${it.policy}` : ""}. ${it.detail ?? ""}`),
    table(["Column", `Local row (node ${it.local_node ?? "–"})`, `Remote row (node ${it.remote_node ?? "–"})`], rows),
  ];
}
