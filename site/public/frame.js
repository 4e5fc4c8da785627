// The parts that the site's pages add to the viewer's page: navigation, keys and errors.

import { make } from "viewer/base.js";
import { IS_STATIC_SITE } from "./host.js";

const MESSAGE_LENGTH_MAX = 500;

const UNBREAKABLE_SPACE = /\s+(?=[\d=]|ms\b)|(?<==)\s+/g;

export function navigation() {
  const pages = { Lessons: "index.html", "Break Raft": "break.html", Simulator: "simulator.html" };
  const links = Object.entries(pages).map(([text, href]) => make("a", { href }, text));
  if (IS_STATIC_SITE) links.push(make("a", { href: "manual/index.html" }, "Manual"));
  return make("nav", {}, make("strong", {}, "kvraft"), ...links);
}

/** @type {(position: string, title: string, toggle: HTMLElement) => HTMLElement} */
export function drawHeading(position, title, toggle) {
  const heading = make("h1", {}, make("small", {}, `${position} `), title);
  return make("section", { id: "heading" }, navigation(), heading, toggle);
}

/**
 * Keeps “term 2”, “32 ms” and “x = 1” on one line.
 * @param {string} text
 */
export const keepTogether = (text) => text.replace(UNBREAKABLE_SPACE, "\u00a0");

/**
 * Handles unmodified keys while the viewer is hidden, which must not react to its shortcuts then.
 * @param {(event: KeyboardEvent) => void} handle
 */
export function onPictureKey(handle) {
  /** @param {KeyboardEvent} event */
  const listener = (event) => {
    if (document.body.classList.contains("detailed")) return;
    event.stopPropagation();
    if (!(event.altKey || event.ctrlKey || event.metaKey || event.shiftKey)) handle(event);
  };
  window.addEventListener("keydown", listener, { capture: true });
}

/**
 * Replaces the page with a message, which may contain untrusted text. Only the first one is shown.
 * @param {string} message
 * @param {string} href The page on which to start again.
 */
export function showFailure(message, href = location.pathname + location.search) {
  if (document.querySelector("#fatal")) return;
  const text =
    message.slice(0, MESSAGE_LENGTH_MAX) + (message.length > MESSAGE_LENGTH_MAX ? "…" : "");
  document.body.append(
    make(
      "div",
      { id: "fatal", role: "alert" },
      make("p", {}, text),
      make("a", { href }, "Start again"),
    ),
  );
}
