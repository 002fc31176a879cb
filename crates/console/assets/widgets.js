// The elements that several pages use.

import { h } from "./dom.js";
import { timestamp } from "./format.js";

/** @import { Resource, Stream } from "./api.js" */
/** @import { Child, Leaf } from "./dom.js" */

const ROWS_MAX = 200;
const CHARACTERS_MAX = 2000;
export const NEEDS_TOKEN = "Sign in with the API token to see this.";

/**
 * A section. It is marked as stale if one of its sources has failed, or is slow to respond.
 * @type {(title: string, sources: Resource<unknown>[], content: () => Child, tools?: Child) => Element}
 */
export function card(title, sources, content, tools) {
  const failed = sources.filter((it) => it.error || it.isPending && it.at && Date.now() - it.askedAt > 2500);
  const since = Math.min(...failed.map((it) => it.at || Infinity));
  const isStale = failed.length > 0 && failed.length === sources.length;
  const label = since < Infinity
    ? `${isStale ? "stale" : "partly stale"} since ${timestamp(since).slice(11)}`
    : "incomplete";
  const hasData = sources.length === 0 || sources.some((it) => it.data !== undefined);
  return h(
    "section",
    { class: isStale && "stale", "aria-label": title },
    h(
      "div",
      { class: "row" },
      h("h2", {}, title),
      failed.length > 0 && badge(label, "warn"),
      h("div", { class: "row end" }, tools),
    ),
    failed.length > 0 && note([...new Set(failed.map((it) => it.error))].join(" ")),
    h("div", { class: "content" }, hasData ? content() : !isStale && note("Loading…")),
  );
}

/** @type {(headers: string[], rows: Child[][], ifEmpty?: string) => Element} */
export function table(headers, rows, ifEmpty = "None.") {
  if (rows.length === 0) return note(ifEmpty);
  const head = h("thead", {}, h("tr", {}, headers.map((header) => h("th", { scope: "col" }, header))));
  const body = rows.slice(0, ROWS_MAX).map((row) =>
    h("tr", {}, row.map((cell, column) => h("td", { "data-label": headers[column] }, cell ?? "–")))
  );
  const rest = rows.length > ROWS_MAX && note(`${rows.length - ROWS_MAX} more are not shown.`);
  return h("div", { class: "scroll" }, h("table", {}, head, h("tbody", {}, body)), rest);
}

/** @type {(values: Record<string, Leaf>) => Element} */
export function figures(values) {
  return h(
    "dl",
    {},
    Object.entries(values).map(([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value))),
  );
}

/** @type {(text: string, tone?: string) => Element} */
export function badge(text, tone = "") {
  return h("span", { class: `badge ${tone}` }, text);
}

/** @type {(text: string) => Element} */
export function note(text) {
  return h("p", { class: "muted" }, text);
}

/** @type {(texts: (string | false | null | undefined)[]) => Leaf} */
export function problems(texts) {
  return texts.some(Boolean) &&
    h("ul", { class: "error warn" }, texts.filter(Boolean).map((text) => h("li", {}, text)));
}

/** @type {(value: unknown) => Element} */
export function code(value) {
  const text = typeof value === "string" ? value : JSON.stringify(value) ?? "–";
  return h("code", {}, text.length > CHARACTERS_MAX ? `${text.slice(0, CHARACTERS_MAX)}…` : text);
}

/** @type {(at: ?string) => Leaf} */
export function time(at) {
  return at && h("time", { datetime: at }, timestamp(at));
}

/** @type {(done: number, total: number) => Element} */
export function progress(done, total) {
  return h("span", {}, h("progress", { value: done, max: total }), ` ${Math.floor(100 * done / total)}% `);
}

/** @type {(stream?: Stream) => string} */
export function streamTone(stream) {
  if (stream?.lag_bytes == null || ["blocked", "clock_skew"].includes(stream.state)) return "bad";
  return (stream.lag_ms ?? 0) > 1000 ? "warn" : "good";
}
