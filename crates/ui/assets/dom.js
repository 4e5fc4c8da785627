// Builds and updates elements. Strings always become text nodes, never markup.

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {(event: MouseEvent) => unknown} Handler */
/** @typedef {Record<string, string | number | boolean | null | undefined | Handler>} Attributes */

const SVG_NAMES = /^(svg|path|line|text|circle)$/;

/**
 * Creates an element from `name.class.class`. The attribute `onclick` is a function.
 * @param {string} selector
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function make(selector, attributes = {}, ...children) {
  const [name, ...classes] = selector.split(".");
  const element = SVG_NAMES.test(name)
    ? document.createElementNS("http://www.w3.org/2000/svg", name)
    : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.onclick = value;
    else if (value !== false && value != null) element.setAttribute(key, String(value));
  }
  for (const name of classes) element.classList.add(name);
  for (const child of children) if (child) element.append(child);
  return element;
}

/** @type {(label: string, onclick: Handler, attributes?: Attributes) => Element} */
export const button = (label, onclick, attributes) =>
  make("button", { type: "button", onclick, ...attributes }, label);

/** @type {(...children: Child[]) => Element} */
export const hint = (...children) => make("p.hint", {}, ...children);

/** @type {(name: string, ...value: Child[]) => Element} */
export const fact = (name, ...value) =>
  make("div", {}, make("dt", {}, name), make("dd", {}, ...value));

/** @type {(share: number) => Element} */
export const meter = (share) =>
  make(
    "svg.meter",
    { "aria-hidden": "true" },
    make("line", { x2: `${Math.min(share, 1) * 100}%`, y1: "50%", y2: "50%" }),
  );

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @param {string} id */
export const field = (id) => /** @type {HTMLInputElement} */ (byId(id));

/**
 * Gives `parent` these children, but reuses its nodes. Replacing them every second would lose the
 * focus, the text selection, the scroll position, and a click that has begun.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function render(parent, ...children) {
  patch(parent, make("div", {}, ...children));
}

/** @type {(parent: Element, wanted: Element) => void} */
function patch(parent, wanted) {
  const nodes = [...wanted.childNodes];
  while (parent.childNodes.length > nodes.length) parent.lastChild?.remove();
  const existing = [...parent.childNodes];
  nodes.forEach((node, index) => {
    const old = existing[index];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (old instanceof Element && node instanceof Element) {
      for (const name of old.getAttributeNames()) {
        if (!node.hasAttribute(name)) old.removeAttribute(name);
      }
      for (const { name, value } of node.attributes) {
        if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      }
      /** @type {HTMLElement} */ (old).onclick = /** @type {HTMLElement} */ (node).onclick;
      patch(old, node);
    } else if (old.nodeValue !== node.nodeValue) old.nodeValue = node.nodeValue;
  });
}
