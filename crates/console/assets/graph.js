// Draws a directed graph with its vertices on a circle.

import { h } from "./dom.js";

/** @typedef {{id: number, caption: string, tone: string}} Vertex */
/** @typedef {{from: number, to: number, tone: string, title: string, isDashed?: boolean}} Edge */

const SIZE = 21;

/** @type {(label: string, vertices: Vertex[], edges: Edge[]) => Element} */
export function graph(label, vertices, edges) {
  const radius = Math.max(84, 11 * vertices.length);
  const places = new Map(vertices.map(({ id }, index) => {
    const angle = 2 * Math.PI * index / vertices.length;
    return [id, { x: 1.25 * radius * Math.sin(angle), y: -radius * Math.cos(angle) }];
  }));
  const arrows = edges.map((edge) => {
    const [from, to] = [places.get(edge.from), places.get(edge.to)];
    if (!from || !to) return null;
    const end = Math.hypot(to.x - from.x, to.y - from.y) - SIZE - 3;
    const degrees = Math.atan2(to.y - from.y, to.x - from.x) * 180 / Math.PI;
    return h(
      "g",
      { class: edge.tone, transform: `translate(${from.x} ${from.y}) rotate(${degrees})` },
      h("title", {}, edge.title),
      h("path", { class: edge.isDashed ? "edge dashed" : "edge", d: `M${SIZE + 3} 4H${end}m-6 -3l6 3l-6 3` }),
    );
  });
  const circles = vertices.map(({ id, caption, tone }) => {
    const { x, y } = places.get(id) ?? { x: 0, y: 0 };
    return h(
      "g",
      { class: tone, transform: `translate(${x} ${y})`, "text-anchor": "middle" },
      h("circle", { class: "vertex", r: SIZE }),
      h("text", { class: "name", y: 5 }, id),
      h("text", { y: y < 0 ? -SIZE - 7 : SIZE + 15 }, caption),
    );
  });
  const [width, height] = [1.25 * radius + 85, radius + 2 * SIZE];
  const viewBox = `${-width} ${-height} ${2 * width} ${2 * height}`;
  return h(
    "svg",
    { viewBox, class: vertices.length > 8 && "large", role: "img", "aria-label": label },
    arrows,
    circles,
  );
}
