// Health, topology, throughput and lag, and the actions on nodes.

import { actionButton } from "../actions.js";
import { raft, readAll, replication } from "../api.js";
import { Series } from "../chart.js";
import { h } from "../dom.js";
import { count, duration } from "../format.js";
import { graph } from "../graph.js";
import { badge, card, figures, problems, streamTone, table } from "../widgets.js";

/** @import { Resource } from "../api.js" */
/** @typedef {{ready: boolean, checks: {name: string, reason: ?string}[], warnings: {text: string}[]}} Readiness */
/** @typedef {Resource<Readiness> & {node: number}} NodeHealth */

const DEFAULT_PRIORITY = 100;
const [throughput, lag] = [new Series(), new Series()];
/** @type {Map<number, {at: number, total: number, rate?: number, clients: number}>} */
const routers = new Map();

export function overviewPage() {
  /** @type {NodeHealth[]} */
  const nodes = readAll("/ready");
  const [state, streams, metrics] = [raft(), replication(), sampleRouters()];
  if (streams.data) lag.add(streams.at, Math.max(0, ...nodes.map(({ node }) => lagOf(node) ?? 0)));
  const labels = state.data?.state.labels ? ["Zone", "Priority"] : [];
  const headers = ["Node", "State", "Role", ...labels, "Server", "Version", "Clients", "Lag", "Actions"];
  return [
    card("Cluster", [state], () => summary(nodes)),
    h(
      "div",
      { class: "columns" },
      card("Topology", [streams], () => topology(nodes)),
      card("Transactions per second", metrics, () => throughput.draw(count, "hue0")),
      card("Highest replication lag", [streams], () => lag.draw(duration, "hue2")),
    ),
    card("Nodes", [state], () => table(headers, nodes.map(nodeRow))),
  ];
}

function sampleRouters() {
  /** @type {(Resource<string> & {node: number})[]} */
  const metrics = readAll("/metrics");
  for (const { node, at, data, error } of metrics) {
    const last = routers.get(node);
    if (error) routers.delete(node);
    else if (data && at !== last?.at) {
      const total = metric(data, "synapsedb_router_transactions_total");
      const rate = last && Math.max(0, total - last.total) * 1000 / (at - last.at);
      routers.set(node, { at, total, rate, clients: metric(data, "synapsedb_router_clients") });
    }
  }
  const rates = metrics.flatMap(({ node }) => routers.get(node)?.rate ?? []);
  if (rates.length) throughput.add(Math.max(...metrics.map((it) => it.at)), rates.reduce((sum, rate) => sum + rate));
  return metrics;
}

/** @type {(text: string, name: string) => number} */
function metric(text, name) {
  return [...text.matchAll(new RegExp(`\n${name}(?:\\{.*\\})? (.+)`, "g"))].reduce(
    (sum, match) => sum + Number(match[1]),
    0,
  );
}

/**
 * The figure for an origin that is down would be its downtime.
 * @type {(node: number) => number | undefined}
 */
function lagOf(node) {
  const streams = replication().data?.matrix.find((row) => row.node === node)?.lanes;
  return streams?.filter((it) => it.lag_bytes != null).reduce((most, it) => Math.max(most, it.lag_ms ?? 0), 0);
}

/** @type {(node: NodeHealth) => [string, string]} */
function condition({ node, data, error }) {
  if (raft().error || !data && !error) return ["unknown", ""];
  if (error) return ["down", "bad"];
  const maintenance = raft().data?.state.maintenance[node];
  return maintenance ? [maintenance, "warn"] : data?.ready ? ["ready", "good"] : ["not ready", "bad"];
}

/** @type {(nodes: NodeHealth[]) => import("../dom.js").Child} */
function summary(nodes) {
  const { leader, state } = raft().data ?? {};
  const reasons = nodes.flatMap(({ node, data, error }) => {
    if (error || !data) return error && !raft().error ? [`Node ${node} does not respond.`] : [];
    const failed = data.checks.filter((it) => it.reason).map((it) => `${it.name}: ${it.reason}`);
    return [...failed, ...data.warnings.map((it) => it.text)].map((text) => `Node ${node}: ${text}`);
  });
  const ready = nodes.filter((it) => it.data?.ready && !it.error);
  const primary = nodes.find((it) => it.node === state?.primary && !it.error);
  const isServing = leader && primary?.data?.checks.every((it) => it.name !== "postgres" || !it.reason);
  const isKnown = nodes.every((it) => condition(it)[0] !== "unknown");
  const [health, tone] = !isKnown
    ? ["Unknown", ""]
    : !isServing
    ? ["Down", "bad"]
    : reasons.length
    ? ["Degraded", "warn"]
    : ["Healthy", "good"];
  return [
    figures({
      "Health": h("span", { class: `error ${tone}`, role: "status" }, health),
      "Primary": state?.primary ? `Node ${state.primary}` : "None",
      "Ready nodes": isKnown ? `${ready.length} of ${nodes.length}` : "–",
      "Transactions/s": count(throughput.latest),
      "Highest lag": duration(lag.latest),
      "Automatic failover": state?.paused ? "Paused" : "On",
    }),
    problems([...reasons.slice(0, 8), reasons.length > 8 && `${reasons.length - 8} more: see synapsedb status`]),
  ];
}

/** @type {(nodes: NodeHealth[]) => Element} */
function topology(nodes) {
  const primary = raft().data?.state.primary;
  const vertices = nodes.map((it) => {
    const [caption, tone] = it.node === primary && condition(it)[0] === "ready" ? ["primary", "info"] : condition(it);
    return { id: it.node, caption, tone };
  });
  const edges = (replication().data?.matrix ?? []).flatMap(({ node: to, lanes }) =>
    nodes.filter(({ node }) => node !== to).map(({ node: from }) => {
      const stream = lanes?.find((it) => it.origin === from);
      const tone = streamTone(stream);
      return {
        from,
        to,
        tone,
        isDashed: tone === "bad",
        title: `Node ${from} to node ${to}: ${duration(stream?.lag_ms)}`,
      };
    })
  );
  // All streams of a large cluster would hide the ones that matter.
  const shown = edges.filter((edge) => nodes.length <= 6 || edge.from === primary || edge.tone !== "good");
  return graph("The nodes and their replication streams", vertices, shown);
}

/** @type {(health: NodeHealth) => import("../dom.js").Child[]} */
function nodeRow(health) {
  const [{ node }, { leader, state }] = [health, raft().data ?? {}];
  const version = state?.members[node]?.postgres_version;
  const maintenance = state?.maintenance[node]
    ? actionButton("Resume", {
      question: `Return node ${node} to service?`,
      effect: "The endpoints send clients to the node again.",
      route: "/maintenance",
      body: { node, maintenance: null },
    })
    : actionButton("Drain", {
      question: `Drain node ${node}?`,
      effect: "The endpoints stop using the node, which keeps replicating. A primary first passes its role on.",
      route: "/maintenance",
      body: { node, maintenance: "drained" },
    });
  const switchover = node !== state?.primary && condition(health)[0] === "ready" && actionButton("Switch over", {
    question: `Make node ${node} the primary?`,
    effect: "Writes pause briefly. Clients stay connected.",
    route: "/switchover",
    body: { leader: state?.primary, candidate: node },
  });
  return [
    `Node ${node}`,
    badge(...condition(health)),
    [node === state?.primary && "primary", node === leader && "Raft leader"].filter(Boolean).join(", ") || null,
    ...(state?.labels ? [state.labels[node]?.zone, count(state.labels[node]?.priority ?? DEFAULT_PRIORITY)] : []),
    state?.members[node]?.addresses.postgres,
    version ? `${Math.floor(version / 10000)}.${version % 10000}` : null,
    count(routers.get(node)?.clients),
    duration(lagOf(node)),
    h("div", { class: "row" }, maintenance, switchover),
  ];
}
