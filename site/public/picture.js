// Draws the cluster at one step of a lesson. It shows only the messages that the step names.

import { make } from "viewer/base.js";
import { svg } from "viewer/cluster.js";

/** @typedef {{ x: number, y: number }} Point */
/** @typedef {import("./types").Step} Step */

const WIDTH = 470;
export const SERVER_RADIUS = 39;
/** The box that contains the centres of the servers. */
const RING = { left: 62, right: WIDTH - 62, top: 46, bottom: 306 };
const HEIGHT = RING.bottom + SERVER_RADIUS + 24;
/** The places for a guest: a client or the coordinator. */
const CORNERS = [
  { x: 30, y: 14 },
  { x: WIDTH - 30, y: 14 },
];
/** Enough for wide fonts at the size of a label. */
const CHARACTER_WIDTH = 7;
const LINE_HEIGHT = 15;
const LINE_LENGTH_MAX = 12;

/** @type {(from: Point, to: Point) => number} */
const distance = (from, to) => Math.hypot(to.x - from.x, to.y - from.y);

/** @type {(from: Point, to: Point, length: number) => Point} */
function towards(from, to, length) {
  const share = length / distance(from, to);
  return { x: from.x + (to.x - from.x) * share, y: from.y + (to.y - from.y) * share };
}

/** @type {(from: Point, to: Point, style: string) => SVGElement} */
const line = (from, to, style) =>
  svg("line", { class: style, x1: from.x, y1: from.y, x2: to.x, y2: to.y });

/**
 * Places the servers clockwise from the top.
 * @param {string[]} names
 */
export function placeServers(names) {
  const angles = names.map((_, index) => (2 * Math.PI * index) / names.length);
  const reach = Math.max(0.5, ...angles.map(Math.sin));
  const depth = Math.max(1, ...angles.map((angle) => 1 - Math.cos(angle)));
  return new Map(
    angles.map((angle, index) => {
      const x = WIDTH / 2 + ((RING.right - RING.left) / 2) * (Math.sin(angle) / reach);
      const y = RING.top + (RING.bottom - RING.top) * ((1 - Math.cos(angle)) / depth);
      return [names[index], { x, y }];
    }),
  );
}

/**
 * Returns the nearest corner from which an arrow to `target` crosses no other server.
 * @param {Point} target
 * @param {Point[]} servers
 */
function placeGuest(target, servers) {
  /** @type {(corner: Point, server: Point) => boolean} */
  const isInTheWay = (corner, server) =>
    distance(corner, server) < distance(corner, target) &&
    distance(server, towards(corner, target, distance(corner, server))) < SERVER_RADIUS;
  const corners = CORNERS.toSorted((a, b) => distance(a, target) - distance(b, target));
  return corners.find((corner) => !servers.some((it) => isInTheWay(corner, it))) ?? corners[0];
}

/** @param {string} text */
function wrap(text) {
  // Keep “x = 1” and “entry 3” on one line.
  const [first, ...words] = text.split(/(?<!=) (?![=\d])/);
  const lines = [first];
  for (const word of words) {
    const joined = `${lines.at(-1)} ${word}`;
    if (joined.length > LINE_LENGTH_MAX) lines.push(word);
    else lines[lines.length - 1] = joined;
  }
  return lines;
}

/** @type {(lines: string[], centre: Point, style: string) => SVGElement} */
function label(lines, centre, style) {
  const width = Math.max(...lines.map((it) => it.length)) * CHARACTER_WIDTH + 12;
  const height = lines.length * LINE_HEIGHT + 6;
  const x = Math.min(Math.max(centre.x, width / 2 + 1), WIDTH - width / 2 - 1);
  const top = centre.y - height / 2;
  return svg(
    "g",
    { class: `label ${style}` },
    svg("rect", { x: x - width / 2, y: top, width, height, rx: 7 }),
    ...lines.map((text, row) => svg("text", { x, y: top + (row + 1) * LINE_HEIGHT }, `${text} `)),
  );
}

/**
 * Draws the links between the servers that have power.
 * @param {Step} step
 * @param {Map<string, Point>} places
 */
function* drawLinks({ event }, places) {
  const running = [...places].filter(([name]) => event.state(name).power !== "down");
  for (const [index, [name, from]] of running.entries()) {
    for (const [peer, to] of running.slice(index + 1)) {
      const cutCount = Number(event.isCut(name, peer)) + Number(event.isCut(peer, name));
      yield line(from, to, ["wire", "one-way", "cut"][cutCount]);
    }
  }
}

/** @type {(step: Step, name: string, place: Point) => SVGElement} */
function drawServer({ event, culprit, notes }, name, { x, y }) {
  const { power, role, term } = event.state(name);
  // A pre-vote changes neither term nor vote, so its sender still counts as a follower.
  const status = power === "up" ? role.replace("pre-candidate", "follower") : power;
  const ring = { class: "culprit", cx: x, cy: y, r: SERVER_RADIUS + 5 };
  const note = notes?.[name];
  // The last term of a crashed server may not have reached its disk.
  const hasTerm = term > 0 && power !== "down";
  return svg(
    "g",
    { class: `member ${status}` },
    name === culprit ? svg("circle", ring) : "",
    svg("circle", { cx: x, cy: y, r: SERVER_RADIUS }),
    svg("text", { class: "name", x, y: y - 10 }, `${name} `),
    svg("text", { x, y: y + 6 }, `${status.replace("paused", "frozen")} `),
    hasTerm ? svg("text", { x, y: y + 21 }, `term ${term} `) : "",
    note ? label([note], { x, y: y + SERVER_RADIUS + 4 }, "note") : "",
  );
}

/** @type {(step: Step, arrow: import("./types").Arrow, places: Map<string, Point>) => SVGElement} */
function drawArrow({ notes }, arrow, places) {
  const server = places.get(arrow.from) ?? places.get(arrow.to);
  if (!server) throw new Error(`the arrow “${arrow.label}” touches no server`);
  const guest = [arrow.from, arrow.to].find((name) => !places.has(name));
  const corner = placeGuest(server, [...places.values()]);
  const from = places.get(arrow.from) ?? corner;
  const to = places.get(arrow.to) ?? corner;
  /** @type {(name: string, place: Point, other: Point) => Point} */
  const edge = (name, place, other) => {
    const isDownward = other.y - place.y > distance(place, other) / 2;
    if (name === guest) return towards(place, other, isDownward ? 16 : 36);
    const passesNote = isDownward && notes?.[name];
    return towards(place, other, SERVER_RADIUS + (passesNote ? 30 : 5));
  };
  const tail = edge(arrow.from, from, to);
  const tip = edge(arrow.to, to, from);
  const neck = towards(tip, tail, 10);
  const degrees = (Math.atan2(to.y - from.y, to.x - from.x) * 180) / Math.PI;
  const transform = `translate(${tip.x} ${tip.y})rotate(${degrees})`;
  return svg(
    "g",
    { class: guest ? "arrow external" : "arrow", "data-from": arrow.from, "data-to": arrow.to },
    svg("title", {}, `${arrow.from} to ${arrow.to}: ${arrow.label}`),
    line(tail, neck, "shaft"),
    svg("path", { d: "M0 0l-12 6v-12z", transform }),
    label(wrap(arrow.label), towards(tail, neck, distance(tail, neck) / 2), "message"),
    guest ? label([guest], corner, "guest") : "",
  );
}

/**
 * Explains those styles that occur in a drawing.
 * @param {Element} drawing
 * @param {Record<string, string>} meanings By class name.
 */
export function drawLegend(drawing, meanings) {
  const used = Object.entries(meanings).filter(([style]) => drawing.querySelector(`.${style}`));
  const items = used.map(([style, text]) => make("span", {}, make("i", { class: style }), text));
  return make("figcaption", {}, ...items);
}

/** @param {Step} step */
export function drawPicture(step) {
  const places = placeServers(step.event.servers());
  const drawing = svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, "aria-label": "The servers and their messages" },
    ...drawLinks(step, places),
    ...(step.arrows ?? []).map((arrow) => drawArrow(step, arrow, places)),
    ...[...places].map(([name, place]) => drawServer(step, name, place)),
  );
  const legend = drawLegend(drawing, {
    cut: "cut link",
    "one-way": "cut in one direction",
    culprit: "a check fails here",
  });
  return make("figure", { id: "picture" }, drawing, legend);
}
