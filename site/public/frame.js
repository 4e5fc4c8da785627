// The parts that the tour and the simulator add to the viewer's page: navigation and errors.

import { make } from "viewer/base.js";
import { IS_STATIC_SITE } from "./host.js";

const MESSAGE_LENGTH_MAX = 500;

export function navigation() {
  const pages = { Lessons: "index.html", "Break Raft": "break.html", Simulator: "simulator.html" };
  const links = Object.entries(pages).map(([text, href]) => make("a", { href }, text));
  if (IS_STATIC_SITE) links.push(make("a", { href: "manual/index.html" }, "Manual"));
  return make("nav", {}, make("strong", {}, "kvraft"), ...links);
}

/**
 * Replaces the page with a message, which may contain untrusted text. Only the first one is shown.
 * @param {string} message
 * @param {string} href The page on which to start again.
 */
export function showFailure(message, href) {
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
