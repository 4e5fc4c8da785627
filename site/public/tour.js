// Shows the lesson that the address names beside the viewer, and moves the viewer from step to step.

import { byId, clamp, make } from "viewer/base.js";
import "viewer/main.js";
import { RunEvent } from "./events.js";
import { addNavigation, showFailure } from "./frame.js";
import { LESSONS } from "./lessons.js";

/** @typedef {import("./types").Lesson} Lesson */
/** @typedef {import("./types").Step & { run: string }} Step */

/** The least time that is shown on each side of a step's events, in nanoseconds. */
const MARGIN_MIN = 4e6;

/** @param {Lesson} lesson */
async function findSteps(lesson) {
  const parts = Object.entries(lesson.runs).map(async ([run, find]) =>
    Array.from(find(await RunEvent.load(run)), (step) => ({ ...step, run })),
  );
  return (await Promise.all(parts)).flat();
}

/**
 * @param {App} app
 * @param {Step} step
 */
function moveViewer(app, { event, view }) {
  const { run } = event.history;
  // A hidden diagram has no size to lay out a run in.
  if (app.view.table) {
    app.toggleTable();
    app.render();
  }
  if (!Object.is(app.stage.run, run)) app.setRuns([run]);
  // The simulator's own client acts only after the lesson's events.
  app.view.hidden = new Set(
    run.nodes.flatMap(({ name }, node) => (app.stage.history.isFinalCheck(node) ? [name] : [])),
  );
  if (run.bands.length === 0) app.view.hidden.add("world");
  app.resize();
  const times = [event, ...view].map(({ time }) => time);
  const [from, to] = [Math.min(...times), Math.max(...times)];
  const margin = Math.max((to - from) * 0.12, MARGIN_MIN);
  app.show(from - margin, to + margin);
  app.go(event.index);
  app.tabEvent();
}

/** @type {(text: string, href: string) => HTMLElement} */
const link = (text, href) => make("a", { href }, text);

/**
 * @param {Lesson} lesson
 * @param {Step} step
 * @param {boolean} isLast
 */
function references({ exercise, rules }, { run, event }, isLast) {
  const task = [
    make("strong", {}, "Try it: "),
    `${exercise.text} `,
    exercise.link ? link("Open the simulator", exercise.link) : "",
  ];
  return [
    isLast ? make("p", { class: "exercise" }, ...task) : "",
    make(
      "p",
      { class: "links" },
      "Source:",
      ...Object.entries(rules).map((rule) => link(...rule)),
      link("the plan", `runs/${run}.plan.html`),
    ),
    make(
      "details",
      {},
      make("summary", {}, "Reproduce this run"),
      run.endsWith("-bug")
        ? make("p", {}, "In a checkout of kvraft, run:")
        : make(
            "p",
            {},
            make("a", { href: `runs/${run}.plan`, download: `${run}.plan` }, "Save the plan"),
            ", and run:",
          ),
      make("pre", {}, event.history.run.command),
    ),
  ];
}

async function start() {
  const parameters = new URLSearchParams(location.search);
  const name = parameters.get("lesson") ?? LESSONS[0].name;
  const place = LESSONS.findIndex((lesson) => lesson.name === name);
  if (place < 0) throw new Error(`there is no lesson named ${JSON.stringify(name)}`);
  const [lesson, following] = LESSONS.slice(place);
  const [app, steps] = await Promise.all([viewer, findSteps(lesson)]);

  let current = 0;
  const back = make("button", { type: "button", onclick: () => show(current - 1) }, "Back");
  const next = make("button", {
    type: "button",
    class: "primary",
    onclick: () => show(current + 1),
  });
  const [progress, text] = [make("output"), make("p", { id: "step", "aria-live": "polite" })];
  const more = make("section", { id: "references" });
  const title = make("h1", {}, `${place + 1}. ${lesson.title}`);
  const controls = make("div", { class: "controls" }, back, progress, next);
  byId("side").prepend(make("section", { id: "lesson" }, title, controls, text));
  byId("cluster-host").after(more);

  /** @param {number} index */
  function show(index) {
    if (index === steps.length) {
      return location.assign(following ? `tour.html?lesson=${following.name}` : "index.html");
    }
    current = index;
    const [step, isLast] = [steps[index], index === steps.length - 1];
    moveViewer(app, step);
    back.disabled = index === 0;
    next.textContent = !isLast ? "Next" : following ? "Next lesson" : "Finish";
    progress.textContent = `Step ${index + 1} of ${steps.length}`;
    const badge = step.run.endsWith("-bug") ? make("mark", {}, "Planted bug") : "";
    text.replaceChildren(badge, step.text);
    more.replaceChildren(...references(lesson, step, isLast));
    document.title = `${lesson.title} · kvraft`;
    history.replaceState(null, "", `?lesson=${name}&step=${index + 1}`);
  }
  show(clamp(parseInt(parameters.get("step") ?? "") || 1, 1, steps.length) - 1);
}

document.body.classList.add("tour");
addNavigation();
start().catch((error) =>
  showFailure(`This lesson cannot be shown: ${error.message}`, "index.html"),
);
