// Plays the run of the learner's moves one step at a time, and adds each click at the moment on
// screen. Times are virtual nanoseconds.
//
// The steps and verdicts depend only on the moves, so an address that lists the moves restores
// them. The simulation runs ahead of the picture, because a sentence may depend on later events.
//
// Invariant: time of each move <= `time`, and `step.time` <= `time` <= time of the next step.

import { clamp } from "viewer/base.js";
import { RunEvent } from "./events.js";
import { Judge } from "./goals.js";
import { MOVE_COUNT_MAX, expandMove, followStatus, isPut } from "./moves.js";
import { narrate } from "./narration.js";

/** @typedef {import("./types").LiveStep} LiveStep */
/** @typedef {import("./types").Move} Move */

/** If the logs are shown, they begin with this put. The first election is over by then. */
const SETUP_PUT = { time: 1e9, text: "put 1" };
const SETUP_END = 1.7e9;
/** Enough for a client's timeout and for a few elections. */
const LOOK_AHEAD = 10e9;
/** The simulator ends a run after ten minutes. */
const MOVE_TIME_MAX = 550e9;
/** The simulator allows 64 clients. Each put has its own, including that of the setup. */
const PUT_COUNT_MAX = 63;

const READING_MS_MIN = 1000;
const READING_MS_PER_WORD = 170;

export class Playback {
  isPaused = false;
  /** The moment on screen. */
  time = 0;
  /** The index of the first entry that follows the cluster's setup. */
  firstIndex = 1;
  /** @type {Move[]} */
  moves = [];
  /** @type {LiveStep[]} */
  #steps = [];
  #position = -1;
  /** @type {Judge | undefined} */
  #judge;
  #readingMs = 0;
  /** @type {number | undefined} The simulator's time when the viewer took control, while it has. */
  #handOverTime;
  #queue = Promise.resolve();
  #queuedCount = 0;

  /**
   * @param {App} app
   * @param {import("./types").Exercise} exercise
   */
  constructor(app, exercise) {
    this.app = app;
    this.exercise = exercise;
  }

  /** @returns {LiveStep | undefined} */
  get step() {
    return this.#steps[this.#position];
  }

  /** The index of the step on screen. */
  get position() {
    return this.#position;
  }

  get earlierSteps() {
    return this.#steps.slice(0, this.#position);
  }

  get verdict() {
    return this.#judge?.verdictAt(this.#position);
  }

  get isBusy() {
    return this.#queuedCount > 0;
  }

  get isAtRest() {
    return this.#position === this.#steps.length - 1;
  }

  /** Whether the run has no room for another move. */
  get isFull() {
    return this.moves.length >= MOVE_COUNT_MAX || this.time > MOVE_TIME_MAX;
  }

  get canPut() {
    return !this.isFull && this.moves.filter(isPut).length < PUT_COUNT_MAX;
  }

  get pace() {
    if (this.isPaused) return "paused";
    if (!this.step) return "starting";
    if (this.#isWaiting) return "waiting for your click";
    return this.#readingMs > 0 ? "stopped for this step" : "real time";
  }

  get #isWaiting() {
    return this.isAtRest || this.verdict?.stopsClock;
  }

  /**
   * Replays the moves of an address, and pauses if more steps follow.
   * @param {Move[]} moves
   * @param {number} position The step to show, unless it precedes the last move.
   */
  open(moves, position) {
    return this.#enqueue(async () => {
      this.time = moves.at(-1)?.time ?? 0;
      await this.#simulate(moves);
      const first = this.#steps.findIndex((step) => step.time >= this.time);
      this.#showStep(clamp(position, first, this.#steps.length - 1));
      this.isPaused = !this.isAtRest;
    });
  }

  /** @param {(now: RunEvent) => string[]} choose Gets the cluster as earlier clicks have left it. */
  act(choose) {
    return this.#enqueue(async () => {
      if (!this.step || this.isFull) return;
      // A move follows all events that have been shown.
      const time = this.time + 1;
      const added = choose(this.step.event.at(this.time)).map((text) => ({ time, text }));
      if (added.length === 0) return;
      await this.#simulate([...this.moves, ...added]);
      this.#showStep(this.#steps.findIndex((step) => step.time >= time));
    });
  }

  /** Rewinds the simulation to the moment on screen, for the viewer. */
  handToViewer() {
    return this.#enqueue(async () => {
      await this.#send({ do: "back", at: this.time });
      this.#handOverTime = this.app.live.status.now;
    });
  }

  /**
   * Adopts the viewer's faults, rewinds and time, while it has control.
   * @param {{ now: number, done: string[] }} status
   */
  followViewer(status) {
    if (this.#handOverTime === undefined) return;
    this.moves = followStatus(this.moves, status);
    if (status.now !== this.#handOverTime) this.time = status.now;
  }

  /** Continues from the moment at which the viewer has left the simulation. */
  takeFromViewer() {
    return this.#enqueue(async () => {
      await this.#send({ do: "pause" });
      this.#handOverTime = undefined;
      await this.#simulate(this.moves);
      this.#showMoment();
    });
  }

  /** Shows the next step at once. */
  skip() {
    if (!this.isBusy && !this.isAtRest) this.#showStep(this.#position + 1);
  }

  /**
   * The clock stands still while a sentence is new, so a click finds the state that it describes.
   * @param {number} elapsedMs Real time.
   */
  advance(elapsedMs) {
    if (this.isPaused || this.isBusy || this.#isWaiting) return;
    this.#readingMs -= elapsedMs;
    if (this.#readingMs > 0) return;
    this.time += Math.round(elapsedMs * 1e6);
    if (this.time >= this.#steps[this.#position + 1].time) this.#showStep(this.#position + 1);
  }

  /** @param {number} position */
  #showStep(position) {
    const { text, time } = this.#steps[position];
    this.#position = position;
    this.time = time;
    this.#readingMs = READING_MS_MIN + text.split(/\s+/).length * READING_MS_PER_WORD;
  }

  /** Shows the last step up to the moment on screen, or else the first one. */
  #showMoment() {
    const time = Math.max(this.time, this.#steps[0].time);
    this.#showStep(this.#steps.findLastIndex((step) => step.time <= time));
    this.time = time;
  }

  /** @param {Move[]} moves */
  async #simulate(moves) {
    const { hasLog = false } = this.exercise;
    const items = (hasLog ? [SETUP_PUT, ...moves] : moves).flatMap(expandMove);
    const at = Math.max(this.time, SETUP_END) + LOOK_AHEAD;
    const end = await this.#send({ do: "exercise", moves: items, at });
    const empty = end.at(SETUP_PUT.time);
    this.firstIndex = Math.max(...empty.servers().map((name) => empty.state(name).last)) + 1;
    this.moves = moves;
    this.#steps = narrate(end, SETUP_END, moves, hasLog);
    this.#judge = new Judge(this.exercise, end.at(SETUP_END), moves, this.#steps);
  }

  /**
   * Executes a command, and returns the run's last event.
   * @param {import("./types").Command} command
   */
  async #send(command) {
    /** @type {Untyped} */
    const { live, stage } = this.app;
    live.tell(command);
    while (live.isAsking) await new Promise(requestAnimationFrame);
    const failure = live.status.error ?? live.status.ending;
    if (failure) throw new Error(failure);
    return new RunEvent(stage.history, 0).end();
  }

  /** @param {() => Promise<void>} work */
  #enqueue(work) {
    this.#queuedCount++;
    this.#queue = this.#queue.then(work).finally(() => this.#queuedCount--);
    return this.#queue;
  }
}
