// The details of a step: the full viewer at its event, the source, and how to reproduce the run.

import { byId, make } from "viewer/base.js";

/** @typedef {import("./types").Moment} Moment */

/** The least time that is shown on each side of a step's events, in nanoseconds. */
const MARGIN_MIN = 25e6;

/** @type {(app: App, moment: Moment) => void} */
function moveViewer(app, { event, since }) {
  const { run } = event.history;
  // A hidden diagram has no size to lay out a run in.
  if (app.view.table) {
    app.toggleTable();
    app.render();
  }
  if (!Object.is(app.stage.run, run)) app.setRuns([run]);
  app.resize();
  const margin = Math.max((event.time - since.time) * 0.12, MARGIN_MIN);
  app.show(since.time - margin, event.time + margin);
  app.go(event.index);
  app.tabEvent();
}

/** @type {(moment: Moment, sources: Record<string, string>) => HTMLElement} */
function drawReferences({ run, event }, sources) {
  const pages = { ...sources, "the plan": `runs/${run}.plan.html` };
  const links = Object.entries(pages).map(([text, href]) => make("a", { href }, text));
  const save = make("a", { href: `runs/${run}.plan`, download: `${run}.plan` }, "Save the plan");
  const instruction = event.hasBug() ? ["In a checkout of kvraft, run:"] : [save, ", and run:"];
  return make(
    "section",
    { id: "references" },
    make("p", { class: "links" }, "Source:", ...links),
    make(
      "details",
      {},
      make("summary", {}, "Reproduce this run"),
      make("p", {}, ...instruction),
      make("pre", {}, event.history.run.command),
    ),
  );
}

/** @type {(app: App, moment: Moment, sources: Record<string, string>) => void} */
export function showDetails(app, moment, sources) {
  byId("references")?.remove();
  byId("side").prepend(drawReferences(moment, sources));
  byId("legend-host").open = true;
  moveViewer(app, moment);
}
