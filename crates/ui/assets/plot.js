// A live line plot, which marks each change of leader and shows the values under the pointer.

/** @import { Measure, Point } from "./api.js" */
import { make, render } from "./dom.js";

const HEIGHT = 190;
const [LEFT, RIGHT, TOP, BOTTOM] = [54, 6, 20, 22];
/** Points that are further apart than this many seconds are not joined. */
const GAP_SECONDS = 5;

export class Plot {
  /** @type {Point[]} */
  points = [];
  /** The reason why there is nothing to plot. */
  emptyText = "";
  /** The reason why a series is missing, or "". */
  footnote = "";
  /** @type {number | null} */
  pointerX = null;

  /**
   * @param {HTMLElement} host
   * @param {{ title: string, unit: string, format: (value: number) => string, topMin: number,
   *   series: [Measure, string][] }} options
   */
  constructor(host, options) {
    this.host = host;
    this.options = options;
    host.onpointermove = host.onpointerleave = ({ type, clientX }) => {
      const left = host.querySelector("svg")?.getBoundingClientRect().left ?? 0;
      this.pointerX = type === "pointermove" ? clientX - left : null;
      this.draw();
    };
    addEventListener("resize", () => this.draw());
  }

  /** @type {(points: Point[], emptyText: string, footnote?: string) => void} */
  update(points, emptyText, footnote = "") {
    Object.assign(this, { points, emptyText, footnote });
    this.draw();
  }

  draw() {
    const { points, pointerX, host } = this;
    const { title, unit, format, topMin } = this.options;
    const last = points.at(-1);
    if (!last || host.clientWidth === 0) return;
    const width = host.clientWidth - 2 * parseFloat(getComputedStyle(host).paddingLeft);
    const series = this.options.series.filter(([name]) => points.some((it) => it[name] !== null));
    const span = Math.max(Math.ceil((last.time - points[0].time) / 10) * 10, 60);
    const top = roundUp(
      Math.max(topMin, ...series.flatMap(([name]) => points.map((it) => it[name] ?? 0))),
    );
    /** @param {number} time */
    const x = (time) => width - RIGHT - ((last.time - time) / span) * (width - LEFT - RIGHT);
    /** @param {number} value */
    const y = (value) => HEIGHT - BOTTOM - (value / top) * (HEIGHT - TOP - BOTTOM);
    /** @param {Point} point */
    const distance = ({ time }) => Math.abs(x(time) - (pointerX ?? width));
    const shown = points.reduce((best, point) => (distance(point) < distance(best) ? point : best));
    /** @type {(kind: string, time: number) => Element} */
    const vertical = (kind, time) =>
      make(`line.${kind}`, { x1: x(time), x2: x(time), y1: TOP - 4, y2: y(0) });

    /** @type {Element[]} */
    const parts = [0, top / 2, top].flatMap((value) => [
      make("line.grid", { x1: LEFT, x2: width - RIGHT, y1: y(value), y2: y(value) }),
      make(
        "text",
        { x: LEFT - 8, y: y(value) + 4, "text-anchor": "end" },
        value ? format(value) : "0",
      ),
    ]);
    for (const [age, anchor] of /** @type {const} */ ([
      [span, "start"],
      [span / 2, "middle"],
      [0, "end"],
    ])) {
      const position = { x: x(last.time - age), y: HEIGHT - 4, "text-anchor": anchor };
      parts.push(make("text", position, age ? `${age} s ago` : "now"));
    }
    const led = points.filter(({ leader }) => leader !== null);
    let labelLeft = Infinity;
    for (const { time, term, leader } of led
      .filter((it, at) => at > 0 && it.term !== led[at - 1].term)
      .reverse()) {
      parts.push(vertical("election", time));
      const label = `${leader} leads term ${term}`;
      // Only the newest label may extend to the right, where no other can be.
      if (x(time) > labelLeft || (labelLeft < Infinity && x(time) < label.length * 7)) continue;
      labelLeft = x(time) - label.length * 7;
      const position = { x: x(time), y: 10, "text-anchor": labelLeft < 0 ? "start" : "end" };
      parts.push(make("text.election", position, label));
    }
    for (const [name] of series) {
      const steps = points.map(({ time, [name]: value }, at) => {
        if (value === null) return "";
        const isJoined =
          at > 0 && points[at - 1][name] !== null && time - points[at - 1].time < GAP_SECONDS;
        // A segment of length zero draws a dot, which keeps a lone point visible.
        return `${isJoined ? "L" : "M"}${x(time).toFixed(1)} ${y(value).toFixed(1)}h0`;
      });
      parts.push(make(`path.${name}`, { d: steps.join("") }));
      const value = shown[name];
      if (value !== null)
        parts.push(make(`circle.${name}`, { cx: x(shown.time), cy: y(value), r: 3 }));
    }
    if (pointerX !== null) parts.push(vertical("pointer", shown.time));
    if (series.length === 0) {
      parts.push(
        make("text", { x: "55%", y: y(top * 0.7), "text-anchor": "middle" }, this.emptyText),
      );
    }
    const legend = series.map(([name, label]) => {
      const value = shown[name];
      return make(
        `li.${name}`,
        {},
        `${label} `,
        make("strong", {}, value === null ? "–" : format(value)),
      );
    });
    const note =
      pointerX === null ? unit : `at ${new Date(shown.time * 1000).toLocaleTimeString()}`;
    render(
      host,
      make(
        "div.bar",
        {},
        make("h2", {}, title),
        make("p.hint", {}, note),
        make("ul.legend", {}, ...legend),
      ),
      make(
        "svg.plot",
        { height: HEIGHT, role: "img", "aria-label": `${title} over time` },
        ...parts,
      ),
      this.footnote && make("p.hint", {}, this.footnote),
    );
  }
}

/** Rounds up to a number that is also round when halved. @param {number} value */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return ([1, 2, 3, 4, 6, 8].find((factor) => factor * power >= value) ?? 10) * power;
}
