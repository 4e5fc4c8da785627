// The parts that the site's pages add to the viewer's page: navigation, keys and errors.

import { make } from "viewer/base.js";
import { IS_STATIC_SITE } from "./host.js";

const MESSAGE_LENGTH_MAX = 500;

const UNBREAKABLE_SPACE = /\s+(?=[\d=]|ms\b)|(?<==)\s+/g;

/** Whether the viewer replaces the picture. */
export const isDetailed = () => document.body.classList.contains("detailed");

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
 * Creates a button that `setEnabled` can disable.
 * @type {(text: string, action: () => void, style?: string) => HTMLButtonElement}
 */
export function button(text, action, style) {
  /** @type {HTMLButtonElement} */
  const element = make("button", { class: style }, text);
  element.addEventListener("click", (event) => {
    if (element.ariaDisabled !== "true") action();
    // The viewer takes the focus from a clicked button, to free the keys for its shortcuts.
    if (!isDetailed()) event.stopPropagation();
  });
  return element;
}

/**
 * The attribute `disabled` would take the keyboard's focus away from the button.
 * @type {(button: HTMLButtonElement, isEnabled: boolean) => void}
 */
export function setEnabled(button, isEnabled) {
  button.ariaDisabled = String(!isEnabled);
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
    if (isDetailed()) return;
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
