// Turns a lesson or a rule into the slides that the tour shows one at a time.

import { make } from "viewer/base.js";
import { RunEvent } from "./events.js";
import { LESSONS } from "./lessons.js";
import { drawLogs } from "./logs.js";
import { recallAddress } from "./moves.js";
import { drawPatch } from "./patch.js";
import { drawPicture } from "./picture.js";
import { RULES } from "./rules.js";

/** @typedef {import("./types").Deck} Deck */

/** @param {HTMLElement[]} children */
const card = (...children) => make("article", {}, ...children);

/**
 * @param {string} run
 * @param {import("./types").StepFinder} findSteps
 * @returns {Promise<import("./types").Slide[]>}
 */
async function slidesOfRun(run, findSteps) {
  const steps = [...findSteps(await RunEvent.load(run))];
  return steps.map((step, index) => {
    const { event, logs, text } = step;
    const scene = [drawPicture(step)];
    if (logs) scene.push(drawLogs(event, logs));
    const since = steps[index - 1]?.event ?? event;
    return { scene, text, moment: { run, event, since } };
  });
}

/** @type {(name: string) => Promise<Deck>} */
export async function lessonDeck(name) {
  const place = LESSONS.findIndex((lesson) => lesson.name === name);
  if (place < 0) throw new Error(`there is no lesson named ${JSON.stringify(name)}`);
  const { title, runs, sources } = LESSONS[place];
  const parts = await Promise.all(Object.entries(runs).map((run) => slidesOfRun(...run)));
  return {
    position: `Lesson ${place + 1} of ${LESSONS.length}`,
    title,
    sources,
    slides: parts.flat(),
    exit: { text: "Try it", href: recallAddress(name) },
  };
}

/** @type {(name: string) => Promise<Deck>} */
export async function ruleDeck(name) {
  const place = RULES.findIndex((rule) => rule.name === name);
  if (place < 0) throw new Error(`there is no rule named ${JSON.stringify(name)}`);
  const rule = RULES[place];
  const following = RULES[place + 1];
  const run = await slidesOfRun(name, rule.steps);
  const code = card(make("p", {}, rule.statement), await drawPatch(rule.patch));
  const answer = card(
    make("h2", {}, "Why the rule exists"),
    ...rule.reason.map((paragraph) => make("p", {}, paragraph)),
    make("h3", {}, "Break it in a checkout of kvraft"),
    make("pre", {}, run[0].moment?.event.history.run.command),
  );
  return {
    position: `Rule ${place + 1} of ${RULES.length}`,
    title: rule.title,
    sources: { "the bug": rule.patch },
    slides: [
      { scene: [code], text: rule.question, action: "Break it" },
      ...run,
      { scene: [answer] },
    ],
    exit: following
      ? { text: "Next rule", href: `tour.html?rule=${following.name}` }
      : { text: "Finish", href: "break.html" },
  };
}
