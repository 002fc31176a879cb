// A line chart of the samples that this page has collected.

import { h } from "./dom.js";
import { duration } from "./format.js";

const WINDOW_MS = { min: 60000, max: 600000 };
/** Samples that are further apart are not connected. */
const GAP_MS = 20000;
const [LEFT, RIGHT, TOP, BOTTOM] = [54, 376, 12, 226];

export class Series {
  /** @type {{at: number, value: number}[]} */
  samples = [];

  /** @type {(at: number, value: number) => void} */
  add(at, value) {
    if (at - (this.samples.at(-1)?.at ?? 0) < 1000) this.samples.pop();
    this.samples = [...this.samples.filter((it) => it.at > at - WINDOW_MS.max), { at, value }];
  }

  get latest() {
    return this.samples.at(-1)?.value;
  }

  /** @type {(format: (value?: number) => string, tone: string) => Element} */
  draw(format, tone) {
    const end = this.samples.at(-1)?.at ?? 0;
    const span = Math.max(WINDOW_MS.min, end - (this.samples[0]?.at ?? 0));
    const peak = Math.max(2, ...this.samples.map((it) => it.value));
    const unit = 10 ** Math.floor(Math.log10(peak));
    const top = 2 * unit * Math.ceil(peak / unit / 2);
    const y = (/** @type {number} */ value) => BOTTOM - (BOTTOM - TOP) * value / top;
    const path = this.samples.map(({ at, value }, index) => {
      const isConnected = index > 0 && at - this.samples[index - 1].at < GAP_MS;
      return `${isConnected ? "L" : "M"}${RIGHT - (RIGHT - LEFT) * (end - at) / span} ${y(value)}h0`;
    });
    return h(
      "svg",
      { viewBox: "0 0 380 250", role: "img", "aria-label": `Latest value: ${format(this.latest)}` },
      [0, top / 2, top].map((value) => [
        h("line", { class: "grid", x1: LEFT, x2: RIGHT, y1: y(value), y2: y(value) }),
        h("text", { x: LEFT - 6, y: y(value) + 4, "text-anchor": "end" }, format(value)),
      ]),
      h("text", { x: LEFT, y: BOTTOM + 18 }, `${duration(span)} earlier`),
      h("text", { x: RIGHT, y: BOTTOM + 18, "text-anchor": "end" }, "latest"),
      h("path", { class: `series ${tone}`, d: path.join("") }),
    );
  }
}
