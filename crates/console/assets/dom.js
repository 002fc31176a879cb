// Builds and updates elements. A string always becomes a text node.

/** @typedef {Node | string | number | boolean | null | undefined} Leaf */
/** @typedef {Leaf | (Leaf | Leaf[])[]} Child */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: Event) => unknown)>} Attributes */

const SVG_TAGS = new Set(["svg", "g", "path", "line", "rect", "circle", "text", "title"]);
const HANDLERS = ["onclick", "onchange", "ontoggle"];

/** @type {(tag: string, attributes?: Attributes, ...children: Child[]) => Element} */
export function h(tag, attributes = {}, ...children) {
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") Reflect.set(element, name, value);
    else if (value !== false && value != null) element.setAttribute(name, value === true ? "" : String(value));
  }
  // An absent child keeps its position, so that its siblings are not replaced when it appears.
  for (const child of children.flat(2)) {
    element.append(child instanceof Node ? child : typeof child === "boolean" ? "" : String(child ?? ""));
  }
  return element;
}

/**
 * Makes `current` equal to `next`. Unchanged nodes keep their focus, selection and scroll position.
 * @type {(current: Element, next: Element) => void}
 */
export function patch(current, next) {
  for (const name of current.getAttributeNames()) {
    if (!next.hasAttribute(name) && name !== "open") current.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  for (const name of HANDLERS) Reflect.set(current, name, Reflect.get(next, name));
  const wanted = [...next.childNodes];
  const keys = new Set(wanted.map(keyOf));
  for (const child of [...current.children]) if (keyOf(child) && !keys.has(keyOf(child))) child.remove();
  wanted.forEach((child, index) => {
    const old = current.childNodes[index];
    if (!old || keyOf(old) !== keyOf(child)) current.insertBefore(child, old ?? null);
    else if (old.nodeName !== child.nodeName) old.replaceWith(child);
    else if (old instanceof Element && child instanceof Element) patch(old, child);
    else if (old.nodeValue !== child.nodeValue) old.nodeValue = child.nodeValue;
  });
  while (current.childNodes.length > wanted.length) current.lastChild?.remove();
}

/** @type {(node: Node) => string | null} */
function keyOf(node) {
  return node instanceof Element ? node.getAttribute("data-key") : null;
}

/** @type {(event: Event) => string} */
export function valueOf(event) {
  return /** @type {HTMLInputElement} */ (event.target).value;
}
