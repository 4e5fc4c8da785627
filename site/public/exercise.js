// Shows the exercise of the lesson that the address names: its picture, on the live simulator.

import { make } from "viewer/base.js";
import { Board } from "./board.js";
import { drawHeading, keepTogether, onPictureKey, showFailure } from "./frame.js";
import { LESSONS } from "./lessons.js";
import { drawLogs } from "./logs.js";
import { Playback, canPut, createPut } from "./playback.js";
import { SimulatorSocket } from "./socket.js";

const COLUMN_COUNT = 4;
/** A tab gets no frames while it is hidden, and must not skip that time's steps afterwards. */
const FRAME_MS_MAX = 250;

/** @param {Error} error */
const fail = (error) => showFailure(`This exercise cannot continue: ${error.message}`);

/** @type {(text: string, onclick: () => void, style?: string) => HTMLButtonElement} */
const button = (text, onclick, style) => make("button", { onclick, class: style }, text);

/** @type {(element: HTMLElement, text: string) => void} */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** @param {import("./types").Exercise} exercise */
function drawQuestion({ question, answer, fault }) {
  const effect = fault === "pause" ? "freeze or resume" : "crash or restart";
  return make(
    "section",
    { id: "question" },
    make("p", {}, keepTogether(question)),
    make("p", { class: "hint" }, `Click a server to ${effect} it, or a link to cut or repair it.`),
    make("details", {}, make("summary", {}, "Show the answer"), make("p", {}, answer)),
  );
}

class ExercisePage {
  /** @type {Board | undefined} */
  #board;
  /** @type {import("./types").Step | undefined} */
  #shown;
  #frameMs = 0;
  #scene = make("section", { id: "scene" });
  #text = make("p", { id: "step", "aria-live": "polite" }, "Loading the simulator…");
  #clock = make("p", { id: "clock" });
  #pause = button("Pause", () => (this.playback.isPaused = !this.playback.isPaused));
  #skip = button("Skip", () => this.playback.skip());
  #put = button("Send a put", () =>
    this.playback.act((now) => (canPut(now) ? [createPut(now)] : [])).catch(fail),
  );
  #toggle = button("Show details", () => this.#toggleDetails().catch(fail));

  /**
   * @param {App} app
   * @param {number} place The lesson's index.
   */
  constructor(app, place) {
    const { name, title, exercise } = LESSONS[place];
    this.title = title;
    this.exercise = exercise;
    this.playback = new Playback(app, exercise.hasLog ?? false);
    const restart = button("Start again", () => this.playback.restart().catch(fail));
    const tools = [exercise.hasLog ? this.#put : null, this.#pause, this.#skip, restart];
    const following = LESSONS[place + 1];
    const exit = following ? `tour.html?lesson=${following.name}` : "break.html";
    const controls = make(
      "div",
      { class: "controls" },
      button("Back", () => location.assign(`tour.html?lesson=${name}&step=last`)),
      make("div", { id: "tools" }, ...tools),
      button(following ? "Next lesson" : "Break Raft", () => location.assign(exit), "primary"),
    );
    const heading = drawHeading(`Exercise ${place + 1} of ${LESSONS.length}`, title, this.#toggle);
    document.body.prepend(heading, drawQuestion(exercise), this.#scene);
    document.body.append(make("section", { id: "lesson" }, this.#clock, this.#text, controls));
    onPictureKey((event) => {
      if (!(event.target instanceof SVGElement) || !["Enter", " "].includes(event.key)) return;
      event.preventDefault();
      // A held key would queue clicks faster than the simulator runs them.
      if (!event.repeat) event.target.dispatchEvent(new MouseEvent("click"));
    });
  }

  /** @param {number} nowMs */
  animate(nowMs) {
    const { playback } = this;
    const isDetailed = document.body.classList.contains("detailed");
    if (!isDetailed) playback.advance(Math.min(nowMs - this.#frameMs, FRAME_MS_MAX));
    this.#frameMs = nowMs;
    if (playback.step && playback.step !== this.#shown) this.#show(playback.step);
    setText(this.#clock, `${(playback.time / 1e9).toFixed(3)} s · ${playback.pace}`);
    setText(this.#pause, playback.isPaused ? "Play" : "Pause");
    this.#skip.disabled = playback.isAtRest;
    this.#scene.ariaBusy = String(playback.isBusy);
    requestAnimationFrame((nextMs) => this.animate(nextMs));
  }

  /** @param {import("./types").Step} step */
  #show(step) {
    const { exercise, playback } = this;
    this.#shown = step;
    if (!this.#board) {
      const fault = exercise.fault ?? "crash";
      this.#board = new Board(step, fault, (choose) => playback.act(choose).catch(fail));
      this.#scene.append(this.#board.element);
    }
    this.#board.show(step);
    this.#put.disabled = !canPut(step.event);
    this.#text.textContent = keepTogether(step.text);
    // The viewer sets its own title at each response.
    document.title = `${this.title} · kvraft`;
    if (!exercise.hasLog) return;
    const last = Math.max(...step.event.servers().map((name) => step.event.state(name).last));
    const first = Math.max(playback.firstIndex, last - COLUMN_COUNT + 1);
    const indexes = Array.from({ length: COLUMN_COUNT }, (_, offset) => first + offset);
    this.#scene.querySelector("#entries")?.remove();
    this.#scene.append(drawLogs(step.event, indexes));
  }

  async #toggleDetails() {
    const isDetailed = document.body.classList.toggle("detailed");
    this.#toggle.textContent = isDetailed ? "Hide details" : "Show details";
    await (isDetailed ? this.playback.handToViewer() : this.playback.takeFromViewer());
  }
}

async function start() {
  const name = new URLSearchParams(location.search).get("lesson") ?? LESSONS[0].name;
  const place = LESSONS.findIndex((lesson) => lesson.name === name);
  if (place < 0) {
    Object.assign(globalThis, { liveSocket: new EventTarget() });
    return showFailure(`There is no lesson named ${JSON.stringify(name)}.`, "index.html");
  }
  const servers = String(LESSONS[place].exercise.servers);
  const socket = new SimulatorSocket({ seed: "1", servers, faults: "", until: "0" });
  const stopped = new Error("the command “kvraft tour” has stopped; run it again");
  socket.addEventListener("close", () => fail(stopped));
  Object.assign(globalThis, { liveSocket: socket });
  await import("viewer/main.js");
  const page = new ExercisePage(await viewer, place);
  const started = page.playback.restart();
  page.animate(performance.now());
  await started;
}

start().catch(fail);
