// The wait-for graph, and the prepared and open transactions.

import { actionButton } from "../actions.js";
import { inDatabase, readCluster, session } from "../api.js";
import { duration } from "../format.js";
import { graph } from "../graph.js";
import { card, code, NEEDS_TOKEN, note, problems, table, time } from "../widgets.js";

/** @import { Resource } from "../api.js" */
/**
 * @typedef {{id: number, name: string, kind: string, node: number, statement: ?string, deadlocked: boolean}} Vertex
 * @typedef {{waiter: number, blockers: number[], description: string}} Wait
 * @typedef {{gid: string, age_ms: number, decision: string, nodes: {node: number, state: string}[]}} Global
 * @typedef {{gid: string, age_ms: number, node: number, owner: string}} Prepared
 * @typedef {{id: unknown, node: ?number, pid: ?number, usename: string, datname: string, xact_start: ?string,
 *   state: ?string, query: ?string}} Activity
 */

const VERTICES_MAX = 24;
const INTERVAL_MS = 6000;

export function transactionsPage() {
  return [
    waits(),
    prepared(),
    session().data?.privileged ? open() : card("Open transactions", [], () => note(NEEDS_TOKEN)),
  ];
}

/** @type {(nodes?: unknown[]) => import("../dom.js").Leaf} */
function incomplete(nodes = []) {
  return problems([nodes.length > 0 && `Incomplete: ${nodes.length} of the nodes did not respond.`]);
}

function waits() {
  /** @type {Resource<{vertices: Vertex[], waits: Wait[], unreachable: unknown[]}>} */
  const source = readCluster(inDatabase("/deadlock/graph"), INTERVAL_MS);
  const { vertices = [], waits = [], unreachable } = source.data ?? {};
  const waitsOf = (/** @type {Vertex} */ vertex) => waits.filter((wait) => wait.waiter === vertex.id);
  // The transactions that wait for nothing hold up all others.
  const sorted = vertices.toSorted((a, b) => waitsOf(a).length - waitsOf(b).length);
  const drawn = sorted.slice(0, VERTICES_MAX).map((it) => ({
    id: it.id,
    caption: `${it.kind.replace("_", " ")}, node ${it.node}`,
    tone: it.deadlocked ? "bad" : waitsOf(it).length ? "warn" : "info",
  }));
  const edges = waits.flatMap((wait) =>
    wait.blockers.map((to) => ({ from: wait.waiter, to, tone: "", title: wait.description }))
  );
  const rows = sorted.map((it) => [
    it.id,
    it.deadlocked ? `${it.name} (deadlocked)` : it.name,
    waitsOf(it).map((wait) => `${wait.description}; blocked by ${wait.blockers.join(", ")}`).join(". ") || null,
    it.statement && code(it.statement),
  ]);
  return card("Wait-for graph", [source], () => [
    incomplete(unreachable),
    drawn.length > 0 && graph("An arrow points from a waiter to its blocker", drawn, edges),
    table(["Vertex", "Transaction", "Waits for", "Statement"], rows, "No transaction is waiting."),
  ]);
}

function prepared() {
  /** @type {Resource<{global: Global[], user: Prepared[], missing: unknown[]}>} */
  const source = readCluster(inDatabase("/transactions"), INTERVAL_MS);
  const { global = [], user = [], missing } = source.data ?? {};
  const rows = [
    ...global.map((
      it,
    ) => [duration(it.age_ms), code(it.gid), it.decision, it.nodes.map((on) => `${on.node}: ${on.state}`).join(", ")]),
    ...user.map((it) => [duration(it.age_ms), code(it.gid), `up to role ${it.owner}`, `${it.node}: prepared`]),
  ];
  return card(
    "Prepared transactions",
    [source],
    () => [incomplete(missing), table(["Age", "GID", "Decision", "Nodes"], rows)],
  );
}

function open() {
  /** @type {Resource<{sessions: Activity[], unreachable: unknown[]}>} */
  const source = readCluster("/activity", INTERVAL_MS);
  const sessions = (source.data?.sessions ?? []).filter((it) => it.xact_start);
  const rows = sessions.sort((a, b) => Date.parse(a.xact_start ?? "") - Date.parse(b.xact_start ?? "")).map((it) => [
    time(it.xact_start),
    it.node,
    it.usename,
    it.datname,
    it.state,
    code(it.query ?? ""),
    it.state === "active" && actionButton("Cancel statement", {
      question: `Cancel the statement of process ${it.pid} on node ${it.node}?`,
      effect: "The statement that the session is running at that time fails.",
      route: "/activity/signal",
      body: { id: it.id, signal: "cancel" },
    }),
  ]);
  const headers = ["Started", "Node", "Role", "Database", "State", "Statement", "Action"];
  return card("Open transactions", [source], () => [incomplete(source.data?.unreachable), table(headers, rows)]);
}
