// The lesson's picture, with a button on each server and on each link.

import { make } from "viewer/base.js";
import { svg } from "viewer/cluster.js";
import { SERVER_RADIUS, drawPicture, placeServers } from "./picture.js";

/** @typedef {import("./events.js").RunEvent} RunEvent */
/** @typedef {(now: RunEvent) => { label: string, moves: string[] } | undefined} Action */
/** @typedef {{ shape: SVGGraphicsElement, names: string[], action: Action }} Target */

/** Wide enough for a finger. */
const LINK_WIDTH = 34;

const VERBS = { crash: "Crash", pause: "Freeze", restart: "Restart", resume: "Resume" };

/** @type {(name: string, fault: "crash" | "pause") => Action} */
const toggleServer = (name, fault) => (now) => {
  const { power } = now.state(name);
  const repair = power === "down" ? "restart" : "resume";
  const verb = power === "up" ? fault : repair;
  return { label: `${VERBS[verb]} ${name}`, moves: [`${verb} ${name.at(-1)}`] };
};

/** @type {(one: string, other: string) => Action} */
const toggleLink = (one, other) => (now) => {
  // The picture has no links to a server without power.
  if ([one, other].some((name) => now.state(name).power === "down")) return undefined;
  const verb = now.isLinked(one, other) ? "Cut" : "Repair";
  const offline = [one, other].filter((name) => now.isOffline(name));
  const reconnections = offline.map((name) => `reconnect ${name.at(-1)}`);
  return {
    label: `${verb} the link between ${one} and ${other}`,
    moves: [...reconnections, `${verb.toLowerCase()} ${one.at(-1)} ${other.at(-1)}`],
  };
};

/** @type {(name: string, attributes: Record<string, string | number>) => SVGGraphicsElement} */
function drawButton(name, attributes) {
  const shape = svg(name, { ...attributes, class: "target", role: "button", tabindex: 0 });
  return /** @type {SVGGraphicsElement} */ (shape);
}

/**
 * Yields the buttons. In its own coordinates, each link lies on the x axis.
 * @type {(names: string[], fault: "crash" | "pause") => Iterable<Target>}
 */
function* drawTargets(names, fault) {
  const places = [...placeServers(names)];
  for (const [index, [name, from]] of places.entries()) {
    for (const [peer, to] of places.slice(index + 1)) {
      const degrees = (Math.atan2(to.y - from.y, to.x - from.x) * 180) / Math.PI;
      const shape = drawButton("rect", {
        x: SERVER_RADIUS,
        y: -LINK_WIDTH / 2,
        width: Math.hypot(to.x - from.x, to.y - from.y) - 2 * SERVER_RADIUS,
        height: LINK_WIDTH,
        rx: LINK_WIDTH / 2,
        transform: `translate(${from.x} ${from.y})rotate(${degrees})`,
      });
      yield { shape, names: [name, peer], action: toggleLink(name, peer) };
    }
  }
  for (const [name, { x, y }] of places) {
    const shape = drawButton("circle", { cx: x, cy: y, r: SERVER_RADIUS + 5 });
    yield { shape, names: [name], action: toggleServer(name, fault) };
  }
}

/**
 * Returns the button that a pointer means. The buttons overlap where links cross, so this is the
 * server under the pointer, or else the link of the label under it, or else the nearest link.
 * @type {(targets: Target[], event: MouseEvent) => Target | undefined}
 */
function findPointedTarget(targets, { clientX, clientY }) {
  const elements = document.elementsFromPoint(clientX, clientY);
  const touched = targets.filter(({ shape }) => elements.includes(shape));
  const server = touched.find(({ names }) => names.length === 1);
  if (server) return server;

  const arrow = elements.find((it) => it.closest(".label"))?.closest(".arrow");
  if (arrow) {
    const ends = ["data-from", "data-to"].map((name) => arrow.getAttribute(name) ?? "");
    return targets.find(({ names }) => ends.every((end) => names.includes(end)));
  }

  const pointer = new DOMPoint(clientX, clientY);
  /** @param {Target} link */
  const distance = (link) =>
    Math.abs(pointer.matrixTransform(link.shape.getScreenCTM()?.inverse()).y);
  return touched.toSorted((a, b) => distance(a) - distance(b))[0];
}

/** The buttons outlive each drawing, because replacing one would lose its focus or its click. */
export class Board {
  #drawing = svg("g", {});
  #legend = make("figcaption");
  /** @type {Target[]} */
  #targets;

  /**
   * @param {import("./types").Step} step
   * @param {"crash" | "pause"} fault The effect of a click on a running server.
   * @param {(choose: (now: RunEvent) => string[]) => void} act
   */
  constructor(step, fault, act) {
    this.#targets = [...drawTargets(step.event.servers(), fault)];
    /** @type {HTMLElement} */
    this.element = drawPicture(step);
    const [picture, legend] = this.element.children;
    picture.replaceChildren(this.#drawing, ...this.#targets.map(({ shape }) => shape));
    legend.replaceWith(this.#legend);

    this.element.addEventListener("click", (event) => {
      // A click from the keyboard has no position.
      const target =
        event.detail === 0
          ? this.#targets.find(({ shape }) => shape === event.target)
          : findPointedTarget(this.#targets, event);
      if (target) act((now) => target.action(now)?.moves ?? []);
    });
    this.element.addEventListener("pointermove", (event) => {
      this.#highlight(findPointedTarget(this.#targets, event));
    });
    this.element.addEventListener("pointerleave", () => this.#highlight(undefined));
  }

  /** @param {import("./types").Step} step */
  show(step) {
    const [picture, legend] = drawPicture(step).children;
    this.#drawing.replaceChildren(...picture.children);
    this.#legend.replaceChildren(...legend.children);
    for (const { shape, action } of this.#targets) {
      shape.ariaLabel = action(step.event)?.label ?? null;
      shape.style.display = shape.ariaLabel ? "" : "none";
    }
    this.#highlight(this.#targets.find(({ shape }) => shape.classList.contains("pointed")));
  }

  /** @param {Target | undefined} target */
  #highlight(target) {
    for (const { shape } of this.#targets) {
      shape.classList.toggle("pointed", shape === target?.shape);
    }
    this.element.title = target?.shape.ariaLabel ?? "";
  }
}
