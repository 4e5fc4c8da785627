// Places labels on the diagram so that they do not overlap.

/** @typedef {{ left: number, right: number }} Span */

/** The narrowest label that is still worth drawing, in pixels. */
const WIDTH_MIN = 40;

/** The parts of one row of the diagram that are taken. */
export class LabelRow {
  /** @type {Span[]} */
  #taken = [];

  /**
   * @param {number} left The left edge of the row.
   * @param {number} right
   */
  constructor(left, right) {
    this.left = left;
    this.right = right;
  }

  /**
   * Takes free space of at most `width` that touches `x`, preferably starting there. Returns null if
   * there is too little.
   * @param {number} x
   * @param {number} width
   * @returns {Span | null}
   */
  place(x, width) {
    const earlier = this.#taken.filter((span) => span.left < x);
    const later = this.#taken.filter((span) => span.right > x);
    const start = Math.max(this.left, ...earlier.map((span) => span.right));
    const end = Math.min(this.right, ...later.map((span) => span.left));
    const room = Math.min(width, end - start);
    if (x < start || room < Math.min(width, WIDTH_MIN)) return null;
    const left = Math.min(x, end - room);
    const span = { left, right: left + room };
    this.#taken.push(span);
    return span;
  }
}

/**
 * Shortens the middle of a name until it fits. Its end remains, which tells similar names apart.
 * @param {string} name
 * @param {number} width
 * @param {(text: string) => number} widthOf
 */
export function fitName(name, width, widthOf) {
  const [end] = name.match(/\[\d+\]$|.{0,4}$/s) ?? [""];
  let start = name.slice(0, name.length - end.length);
  let text = name;
  while (start !== "" && widthOf(text) > width) {
    start = start.slice(0, -1);
    text = `${start}…${end}`;
  }
  return text;
}
