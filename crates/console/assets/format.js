// Formats quantities. An unknown one is a dash.

/** @typedef {number | null | undefined} Quantity */

const NUMBER = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });

/** @type {(value: Quantity) => string} */
export function count(value) {
  return value == null ? "–" : NUMBER.format(value < 10 ? value : Math.round(value));
}

/** @type {(value: Quantity, units: [string, number][]) => string} */
function scaled(value, units) {
  if (value == null) return "–";
  const [unit, size] = units.findLast(([, size]) => value >= size) ?? units[0];
  return `${count(value / size)}\u00a0${unit}`;
}

/** @type {(ms: Quantity) => string} */
export function duration(ms) {
  return scaled(ms, [["ms", 1], ["s", 1e3], ["min", 6e4], ["h", 36e5], ["d", 864e5]]);
}

/** @type {(value: Quantity) => string} */
export function bytes(value) {
  return scaled(value, [["B", 1], ["KiB", 2 ** 10], ["MiB", 2 ** 20], ["GiB", 2 ** 30], ["TiB", 2 ** 40]]);
}

/** @type {(at: string | number) => string} */
export function timestamp(at) {
  return `${new Date(at).toISOString().slice(0, 19).replace("T", " ")} UTC`;
}
