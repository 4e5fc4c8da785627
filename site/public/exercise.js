// Shows an exercise: at the end of its lesson, and above the simulator.

import { make } from "viewer/base.js";

/**
 * @param {import("./types").Exercise} exercise
 * @param {HTMLElement} action A link or a command.
 */
export function drawExercise({ question, answer }, action) {
  return make(
    "section",
    { class: "exercise" },
    make("h2", {}, "Try it"),
    make("p", { class: "question" }, question),
    action,
    make("details", {}, make("summary", {}, "Show the answer"), make("p", {}, answer)),
  );
}
