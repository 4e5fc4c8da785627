// Draws the servers at one moment: roles, terms, cut links, and the messages in flight between them.

import { FATE } from "viewer/decode.js";
import { CLASSES, UNKNOWN, isOff, roleAndTerm, roleOf } from "viewer/history.js";

/** @typedef {{ x: number, y: number }} Point */

const [WIDTH, HEIGHT, RADIUS] = [340, 170, 15];
/** The number of past events that are searched for messages in flight. */
const LOOK_BACK = 5000;
const MESSAGE_COUNT_MAX = 60;
/** With more servers, their labels would overlap, and only tooltips remain. */
const LABEL_COUNT_MAX = 9;

/**
 * @param {string} name
 * @param {Record<string, string | number>} attributes
 * @param {(Node | string)[]} children
 */
export function svg(name, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) {
    element.setAttribute(key, typeof value === "number" ? value.toFixed(0) : value);
  }
  element.append(...children);
  return element;
}

/**
 * Returns a test for whether messages from one node to another are dropped. Recordings describe
 * partitions only as text, which `describe_cuts` in the crate `trace` writes.
 * @param {RunHistory} history
 * @param {number} time
 * @returns {(from: number, to: number) => boolean}
 */
export function blockedLinks({ run }, time) {
  const bands = run.bands.filter(
    (it) => it.kind === "partition" && it.from <= time && time < it.to,
  );
  /** @type {(node: number, verb: RegExp, peer: number) => boolean} */
  const names = (node, verb, peer) => {
    const words = ["all", run.nodes[peer].name.replace("server", "s")];
    return bands
      .flatMap((band) => (band.nodes.includes(node) ? band.text.split(", ") : []))
      .some((part) => verb.test(part) && part.split(" ").some((word) => words.includes(word)));
  };
  return (from, to) =>
    names(from, /^(cut off|cannot reach)/, to) || names(to, /^(cut off|receives nothing)/, from);
}

/**
 * @param {RunHistory} history
 * @param {Map<number, Point>} places
 * @param {number} time
 */
function* links(history, places, time) {
  if (!history.hasLinks) return;
  const isBlocked = blockedLinks(history, time);
  for (const [a, from] of places) {
    for (const [b, to] of [...places].filter(([b]) => b > a)) {
      const ends = { x1: from.x, y1: from.y, x2: to.x, y2: to.y };
      const cuts = [
        [a, b],
        [b, a],
      ]
        .filter(([sender, receiver]) => isBlocked(sender, receiver))
        .map((pair) => pair.map((node) => history.name(node)).join(" cannot reach "));
      const dashes = cuts.length === 1 ? "9 3" : "2 5";
      const cut = { class: "cut", stroke: "var(--violation)", "stroke-dasharray": dashes };
      yield cuts.length === 0
        ? svg("line", { ...ends, stroke: "var(--faint)" })
        : svg("line", { ...ends, ...cut }, svg("title", {}, cuts.join(", ")));
    }
  }
}

/**
 * Draws each message as an arrowhead on its link. Lost messages are omitted.
 * @param {RunHistory} history
 * @param {Map<number, Point>} places
 * @param {number} event
 * @param {number} time
 */
function* messages(history, places, event, time) {
  const { at, node, fate } = history.run;
  let count = 0;
  for (let send = event; send >= Math.max(event - LOOK_BACK, 0); send--) {
    const arrival = history.arrival[send];
    if (arrival <= event && fate[send] !== FATE.PENDING) continue;
    const from = places.get(node[send]);
    const to = places.get(arrival < 0 ? history.target[send] : node[arrival]);
    if (!from || !to || from === to) continue;
    if (++count > MESSAGE_COUNT_MAX) return;
    const progress = arrival < 0 ? 0.3 : (time - at[send]) / (at[arrival] - at[send] || 1);
    const [dx, dy, margin] = [to.x - from.x, to.y - from.y, RADIUS + 7];
    const distance = Math.round(margin + progress * (Math.hypot(dx, dy) - 2 * margin));
    const degrees = Math.round((Math.atan2(dy, dx) * 180) / Math.PI);
    const shape = {
      class: "message",
      d: `M${distance + 6} 0l-11 5v-10z`,
      transform: `translate(${from.x} ${from.y})rotate(${degrees})`,
      fill: `var(--${CLASSES[history.classOf(send)]})`,
    };
    yield svg("path", shape, svg("title", {}, history.kind(send)));
  }
}

/**
 * @param {string} name
 * @param {ServerState} state
 * @param {Point} place
 * @param {boolean} hasLabel
 */
function server(name, state, { x, y }, hasLabel) {
  const role = roleOf(state);
  const accent = role === "leader" ? "leader" : /candidate/.test(role) ? "election" : null;
  const color = `var(--${accent ?? "soft"})`;
  const [fill, ink] = accent ? [color, "var(--paper)"] : ["var(--paper)", color];
  const outline = { stroke: color, "stroke-dasharray": isOff(state) ? "3 3" : "none" };
  const side = x < WIDTH / 2 ? -1 : 1;
  const label = {
    x: x + side * (RADIUS + 6),
    fill: color,
    "text-anchor": side < 0 ? "end" : "start",
  };
  // The label of the top server must clear its links.
  const top = y - (y < 2 * RADIUS ? 12 : 2);
  const id = { x, y: y + 4, fill: ink, "text-anchor": "middle", "font-weight": 600 };
  return svg(
    "g",
    { class: `server ${role}` },
    svg("title", {}, `${name}: ${roleAndTerm(state, ", ")}`),
    svg("circle", {
      cx: x,
      cy: y,
      r: RADIUS,
      fill: isOff(state) ? "var(--line)" : fill,
      ...outline,
    }),
    svg("text", id, name.replace("server", "s").slice(-4)),
    hasLabel && role !== UNKNOWN ? svg("text", { ...label, y: top, "font-weight": 600 }, role) : "",
    hasLabel && state.term !== UNKNOWN
      ? svg("text", { ...label, y: top + 12 }, `term ${state.term}`)
      : "",
  );
}

/**
 * @param {RunHistory} history
 * @param {number} event The last event that has happened.
 * @param {number} time
 */
export function drawCluster(history, event, time) {
  const nodes = history.run.nodes.flatMap(({ kind }, node) =>
    kind === "server" && history.isHeardOf(node, event) ? [node] : [],
  );
  const places = new Map(
    nodes.map((node, index) => {
      const angle = (2 * Math.PI * index) / nodes.length;
      const [x, y] = [WIDTH / 2 + 66 * Math.sin(angle), HEIGHT / 2 + 4 - 64 * Math.cos(angle)];
      return [node, { x: Math.round(x), y: Math.round(y) }];
    }),
  );
  return svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, "font-size": 11, "aria-label": "Servers and their links" },
    ...links(history, places, time),
    ...[...messages(history, places, event, time)].reverse(),
    ...[...places].map(([node, place]) =>
      server(
        history.name(node),
        history.state(node, event),
        place,
        nodes.length <= LABEL_COUNT_MAX,
      ),
    ),
  );
}
