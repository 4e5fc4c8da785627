// Shows the exercise of the lesson that the address names: its picture, on the live simulator.

import { clamp, make } from "viewer/base.js";
import { Board } from "./board.js";
import {
  button,
  drawHeading,
  isDetailed,
  keepTogether,
  onPictureKey,
  setEnabled,
  showFailure,
} from "./frame.js";
import { hint } from "./goals.js";
import { LESSONS } from "./lessons.js";
import { drawLogs } from "./logs.js";
import { formatAddress, readAddress, rememberAddress } from "./moves.js";
import { Playback } from "./playback.js";
import { SimulatorSocket } from "./socket.js";

/** @typedef {import("./events.js").RunEvent} RunEvent */
/** @typedef {import("./types").LiveStep} LiveStep */

const COLUMN_COUNT = 4;
/** A tab gets no frames while it is hidden, and must not skip that time's steps afterwards. */
const FRAME_MS_MAX = 250;

const FULL = hint("This run has no room for more clicks. Press “Start again”.");

const parameters = new URLSearchParams(location.search);
const lessonName = parameters.get("lesson") ?? LESSONS[0].name;

/** @param {Error} error */
const fail = (error) =>
  showFailure(`This exercise cannot continue: ${error.message}`, formatAddress(lessonName));

/** @param {number} time */
const formatClock = (time) => `${(time / 1e9).toFixed(3)} s`;

/** @param {number} count */
const formatClicks = (count) => `${count} ${count === 1 ? "click" : "clicks"}`;

/** @type {(element: HTMLElement, text: string) => void} */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Returns a put for the leader, or else for a running server, or else for the first one.
 * @param {RunEvent} now
 */
function choosePut(now) {
  const [name] = [...now.servers(({ power }) => power === "up"), ...now.servers()];
  return `put ${(now.leader() ?? name).at(-1)}`;
}

class ExercisePage {
  /** @type {Board | undefined} */
  #board;
  /** @type {LiveStep | undefined} */
  #shownStep;
  /** @type {number | undefined} The index of the event whose state the picture shows. */
  #shownIndex;
  #frameMs = 0;
  #isSendingPut = false;
  #feedback = make("p", { id: "feedback", role: "status" });
  #scene = make("section", { id: "scene" });
  #text = make("p", { id: "step", "aria-live": "polite" }, "Loading the simulator…");
  #clock = make("p", { id: "clock" });
  #earlier = make("ol");
  #pause = button("Pause", () => (this.playback.isPaused = !this.playback.isPaused));
  #skip = button("Skip", () => this.playback.skip());
  #put = button("Send a put", () => this.#sendPut().catch(fail));
  #toggle = button("Show details", () => this.#toggleDetails().catch(fail));

  /**
   * @param {App} app
   * @param {number} place The lesson's index.
   */
  constructor(app, place) {
    const { title, exercise } = LESSONS[place];
    this.title = title;
    this.exercise = exercise;
    this.playback = new Playback(app, exercise);
    const heading = drawHeading(`Exercise ${place + 1} of ${LESSONS.length}`, title, this.#toggle);
    const goal = make("p", {}, keepTogether(exercise.question));
    const question = make("section", { id: "question" }, goal, this.#feedback);
    const answer = make("p", {}, exercise.answer);
    const extras = make(
      "div",
      { id: "extras" },
      make("details", { id: "earlier" }, make("summary", {}, "Earlier steps"), this.#earlier),
      make("details", {}, make("summary", {}, "Show the answer"), answer),
    );
    const controls = this.#drawControls(LESSONS[place + 1]);
    document.body.prepend(heading, question, this.#scene);
    document.body.append(
      make("section", { id: "lesson" }, this.#clock, this.#text, controls, extras),
    );
    onPictureKey((event) => {
      if (!(event.target instanceof SVGElement) || !["Enter", " "].includes(event.key)) return;
      event.preventDefault();
      // A held key would queue clicks faster than the simulator runs them.
      if (!event.repeat) event.target.dispatchEvent(new MouseEvent("click", { bubbles: true }));
    });
  }

  /** @param {number} nowMs */
  animate(nowMs) {
    const { playback } = this;
    if (!isDetailed()) playback.advance(clamp(nowMs - this.#frameMs, 0, FRAME_MS_MAX));
    this.#frameMs = nowMs;
    if (playback.step && !isDetailed()) this.#show(playback.step);
    const clicks = formatClicks(playback.moves.length);
    setText(this.#clock, `${formatClock(playback.time)} · ${playback.pace} · ${clicks}`);
    setText(this.#pause, playback.isPaused ? "Play" : "Pause");
    setEnabled(this.#skip, !playback.isAtRest);
    setEnabled(this.#put, playback.canPut && !this.#isSendingPut);
    this.#scene.ariaBusy = String(playback.isBusy);
    requestAnimationFrame((nextMs) => this.animate(nextMs));
  }

  /** @param {{ now: number, done: string[] }} status A response of the simulator. */
  followViewer(status) {
    const { playback } = this;
    const moveCount = playback.moves.length;
    playback.followViewer(status);
    if (playback.moves.length !== moveCount) this.#writeAddress();
  }

  /** @param {import("./types").Lesson | undefined} following */
  #drawControls(following) {
    // This is a navigation, so that the browser's Back button returns to the moves.
    const restart = button("Start again", () => location.assign(formatAddress(lessonName)));
    const tools = [this.exercise.hasLog ? this.#put : null, this.#pause, this.#skip, restart];
    const exit = following ? `tour.html?lesson=${following.name}` : "break.html";
    return make(
      "div",
      { class: "controls" },
      button("Back", () => location.assign(`tour.html?lesson=${lessonName}&step=last`)),
      make("div", { id: "tools" }, ...tools),
      button(following ? "Next lesson" : "Break Raft", () => location.assign(exit), "primary"),
    );
  }

  /** @param {LiveStep} step */
  #show(step) {
    const { time } = this.playback;
    const now = step.event.at(time);
    if (step === this.#shownStep && now.index === this.#shownIndex) return;
    // The messages of a step are over once the clock has moved on.
    this.#showPicture(time === step.time ? step : { event: now, text: step.text });
    this.#shownIndex = now.index;
    if (step === this.#shownStep) return;
    this.#shownStep = step;
    setText(this.#text, keepTogether(step.text));
    this.#showFeedback();
    this.#showEarlierSteps();
    this.#writeAddress();
    // The viewer sets its own title at each response.
    document.title = `${this.title} · kvraft`;
  }

  /** @param {import("./types").Step} step */
  #showPicture(step) {
    const { exercise, playback } = this;
    if (!this.#board) {
      const fault = exercise.fault ?? "crash";
      this.#board = new Board(step, fault, (choose) => playback.act(choose).catch(fail));
      this.#scene.append(this.#board.element);
    }
    this.#board.show(step);
    if (!exercise.hasLog) return;
    const last = Math.max(...step.event.servers().map((name) => step.event.state(name).last));
    const first = Math.max(playback.firstIndex, last - COLUMN_COUNT + 1);
    const indexes = Array.from({ length: COLUMN_COUNT }, (_, offset) => first + offset);
    this.#scene.querySelector("#entries")?.remove();
    this.#scene.append(drawLogs(step.event, indexes));
  }

  #showFeedback() {
    const { isFull, moves, verdict } = this.playback;
    const effect = this.exercise.fault === "pause" ? "freeze or resume" : "crash or restart";
    const usage = `Click a server to ${effect} it, or a link to cut or repair it.`;
    const shown = isFull && verdict?.kind !== "solved" ? FULL : verdict;
    const { kind, text } = shown && moves.length > 0 ? shown : { kind: "next", text: usage };
    const prefix = { solved: "Solved: ", hint: "Hint: " }[kind] ?? "";
    this.#feedback.className = `is-${kind}`;
    setText(this.#feedback, prefix + keepTogether(text));
  }

  #showEarlierSteps() {
    const items = this.playback.earlierSteps.map(({ time, text }) =>
      make("li", {}, make("time", {}, formatClock(time)), " ", make("p", {}, keepTogether(text))),
    );
    this.#earlier.replaceChildren(...items.toReversed());
  }

  #writeAddress() {
    const address = formatAddress(lessonName, this.playback.moves, this.playback.position);
    history.replaceState(null, "", address);
    rememberAddress(lessonName, address);
  }

  async #sendPut() {
    this.#isSendingPut = true;
    setEnabled(this.#put, false);
    await this.playback.act((now) => [choosePut(now)]);
    this.#isSendingPut = false;
  }

  async #toggleDetails() {
    document.body.classList.toggle("detailed");
    this.#toggle.textContent = isDetailed() ? "Hide details" : "Show details";
    await (isDetailed() ? this.playback.handToViewer() : this.playback.takeFromViewer());
  }
}

async function start() {
  const place = LESSONS.findIndex((lesson) => lesson.name === lessonName);
  if (place < 0) {
    Object.assign(globalThis, { liveSocket: new EventTarget() });
    return showFailure(`There is no lesson named ${JSON.stringify(lessonName)}.`, "index.html");
  }
  const servers = String(LESSONS[place].exercise.servers);
  const socket = new SimulatorSocket({ seed: "1", servers, faults: "", until: "0" });
  socket.addEventListener("close", () =>
    showFailure(`The tour has stopped. Run “kvraft tour --port ${location.port}”, and reload.`),
  );
  Object.assign(globalThis, { liveSocket: socket });
  await import("viewer/main.js");
  const page = new ExercisePage(await viewer, place);
  socket.addEventListener("message", (event) => {
    const { data } = /** @type {MessageEvent} */ (event);
    if (typeof data === "string") page.followViewer(JSON.parse(data));
  });
  try {
    const { moves, position } = readAddress(parameters);
    const opened = page.playback.open(moves, position);
    page.animate(performance.now());
    await opened;
  } catch (error) {
    const { message } = /** @type {Error} */ (error);
    showFailure(`This link cannot be shown: ${message}`, formatAddress(lessonName));
  }
}

start().catch(fail);
