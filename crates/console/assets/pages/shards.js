// The owner and the replicas of each shard.

import { inDatabase, readCluster } from "../api.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { badge, card, note, table } from "../widgets.js";

/** @typedef {{node: number, shards: number[], stored: number[], rows: ?number, writes_per_second: ?number}} Owner */

export function shardsPage() {
  /** @type {import("../api.js").Resource<{tables: Record<string, string>, nodes: Owner[]}>} */
  const source = readCluster(inDatabase("/shards"), 9000);
  const [tables, nodes] = [Object.entries(source.data?.tables ?? {}), source.data?.nodes ?? []];
  if (tables.length === 0) {
    return [card("Shard map", [source], () => note("No table is distributed. Start with: synapsedb shards suggest"))];
  }
  const tone = (/** @type {number} */ node) => `hue${(node - 1) % 6}`;
  const shards = nodes.flatMap(({ node, shards }) => shards.map((shard) => ({ node, shard })));
  const cells = shards.sort((a, b) => a.shard - b.shard).map(({ node, shard }) => {
    const replicas = nodes.filter((it) => it.stored.includes(shard)).map((it) => it.node);
    return h(
      "li",
      { class: tone(node) },
      h("b", {}, shard),
      `node ${node}`,
      replicas.length < nodes.length && h("div", {}, `on ${replicas.join(" ")}`),
    );
  });
  const rows = nodes.map((
    it,
  ) => [
    badge(`Node ${it.node}`, tone(it.node)),
    it.shards.length,
    it.stored.length,
    count(it.rows),
    count(it.writes_per_second),
  ]);
  return [
    card("Shard map", [source], () => h("ul", { class: "shards" }, cells)),
    h(
      "div",
      { class: "columns" },
      card("Owners", [source], () => table(["Node", "Owned", "Stored", "Estimated rows", "Commits/s"], rows)),
      card("Distributed tables", [source], () => table(["Table", "Shard key"], tables)),
    ),
  ];
}
