// The lesson's picture, with a button on each server and on each link.

import { make } from "viewer/base.js";
import { svg } from "viewer/cluster.js";
import { SERVER_RADIUS, drawPicture, placeServers } from "./picture.js";

/** @typedef {import("./events.js").RunEvent} RunEvent */
/** @typedef {import("./types").Command} Command */
/** @typedef {(now: RunEvent) => { label: string, faults: string[] } | undefined} Action */

/** Wide enough for a finger. */
const LINK_WIDTH = 34;

const VERBS = { crash: "Crash", pause: "Freeze", restart: "Restart", resume: "Resume" };

/** @type {(name: string, fault: "crash" | "pause") => Action} */
const toggleServer = (name, fault) => (now) => {
  const { power } = now.state(name);
  const repair = power === "down" ? "restart" : "resume";
  const verb = power === "up" ? fault : repair;
  return { label: `${VERBS[verb]} ${name}`, faults: [`${verb} ${name.at(-1)}`] };
};

/** @type {(one: string, other: string) => Action} */
const toggleLink = (one, other) => (now) => {
  // The picture has no links to a server without power.
  if ([one, other].some((name) => now.state(name).power === "down")) return undefined;
  const isCut = now.isCut(one, other) || now.isCut(other, one);
  const verb = isCut ? "unblock" : "block";
  const [from, to] = [one, other].map((name) => `s${name.at(-1)}`);
  const offline = [one, other].filter((name) => now.isOffline(name));
  const reconnections = offline.map((name) => `reconnect ${name.at(-1)}`);
  return {
    label: `${isCut ? "Repair" : "Cut"} the link between ${one} and ${other}`,
    faults: [...reconnections, `${verb} ${from} ${to}`, `${verb} ${to} ${from}`],
  };
};

/**
 * Yields the shape and the action of each button. Servers come last, so they cover the links' ends.
 * @type {(names: string[], fault: "crash" | "pause") => Iterable<[SVGElement, Action]>}
 */
function* drawTargets(names, fault) {
  const places = [...placeServers(names)];
  for (const [index, [name, from]] of places.entries()) {
    for (const [peer, to] of places.slice(index + 1)) {
      const degrees = (Math.atan2(to.y - from.y, to.x - from.x) * 180) / Math.PI;
      const shape = svg("rect", {
        x: SERVER_RADIUS,
        y: -LINK_WIDTH / 2,
        width: Math.hypot(to.x - from.x, to.y - from.y) - 2 * SERVER_RADIUS,
        height: LINK_WIDTH,
        rx: LINK_WIDTH / 2,
        transform: `translate(${from.x} ${from.y})rotate(${degrees})`,
      });
      yield [shape, toggleLink(name, peer)];
    }
  }
  for (const [name, { x, y }] of places) {
    yield [svg("circle", { cx: x, cy: y, r: SERVER_RADIUS + 5 }), toggleServer(name, fault)];
  }
}

/** The buttons outlive each drawing, because replacing one would lose its focus or its click. */
export class Board {
  #drawing = svg("g", {});
  #legend = make("figcaption");
  /** @type {[SVGElement, Action][]} */
  #targets;

  /**
   * @param {import("./types").Step} step
   * @param {"crash" | "pause"} fault The effect of a click on a running server.
   * @param {(choose: (now: RunEvent) => Command[]) => void} act
   */
  constructor(step, fault, act) {
    this.#targets = [...drawTargets(step.event.servers(), fault)];
    for (const [shape, action] of this.#targets) {
      shape.classList.add("target");
      shape.setAttribute("role", "button");
      shape.setAttribute("tabindex", "0");
      /** @param {RunEvent} now */
      const choose = (now) => action(now)?.faults.map((text) => ({ do: "fault", text })) ?? [];
      shape.addEventListener("click", () => act(choose));
    }
    this.element = drawPicture(step);
    const [picture, legend] = this.element.children;
    picture.replaceChildren(this.#drawing, ...this.#targets.map(([shape]) => shape));
    legend.replaceWith(this.#legend);
  }

  /** @param {import("./types").Step} step */
  show(step) {
    const [picture, legend] = drawPicture(step).children;
    this.#drawing.replaceChildren(...picture.children);
    this.#legend.replaceChildren(...legend.children);
    for (const [shape, action] of this.#targets) {
      const label = action(step.event)?.label;
      shape.style.display = label ? "" : "none";
      shape.replaceChildren(svg("title", {}, label ?? ""));
    }
  }
}
