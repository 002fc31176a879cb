// The failures, failovers and switchovers that the nodes have recorded.

import { readAll } from "../api.js";
import { h } from "../dom.js";
import { card, table, time } from "../widgets.js";

/** @typedef {{at: string, node: number, what: string}} Entry */

/** Equal entries of different nodes within this time describe one event. */
const SAME_EVENT_MS = 5000;

export function historyPage() {
  /** @type {import("../api.js").Resource<{entries: Entry[]}>[]} */
  const sources = readAll("/history", 9000);
  const entries = sources.flatMap((it) => it.data?.entries ?? []).sort((a, b) => a.at < b.at ? -1 : 1);
  /** @type {Map<string, Entry & {nodes: number[]}>} */
  const latest = new Map();
  const events = entries.flatMap((entry) => {
    const known = latest.get(entry.what);
    if (known && !known.nodes.includes(entry.node) && Date.parse(entry.at) - Date.parse(known.at) < SAME_EVENT_MS) {
      known.nodes.push(entry.node);
      return [];
    }
    const event = { ...entry, nodes: [entry.node] };
    latest.set(entry.what, event);
    return [event];
  });
  const rows = events.reverse().map(({ at, what, nodes }) => [
    time(at),
    / is the primary/.test(what) ? h("b", {}, what) : what,
    nodes.sort((a, b) => a - b).join(", "),
  ]);
  return [card("Failover history", sources, () => table(["Time", "Event", "Recorded by"], rows))];
}
