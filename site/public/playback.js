// Plays a live run one step at a time, and applies the learner's clicks at the moment on screen.
//
// The simulation runs ahead of the picture until the cluster rests, because a sentence may depend on
// what happens next. A click rewinds it to the moment on screen. Times are virtual nanoseconds.

import { RunEvent } from "./events.js";
import { describeRest, findLeader, narrate } from "./narration.js";

/** @typedef {import("./types").Command} Command */
/** @typedef {import("./types").LiveStep} LiveStep */

/** More than a client's timeout, and than the longest election timeout. */
const REST_TIME = 3.5e9;
/** Bounds the simulation of a cluster that never rests. */
const EXTENSION_COUNT_MAX = 5;
/** The simulator's limit of clients. Each put has its own. */
const PUT_COUNT_MAX = 64;
/** The time for followers to learn of the last commit. */
const SETTLE_TIME = 0.3e9;
/** The time for the first election, and then for the first put. */
const SETUP_TIME = 1e9;

/** Virtual time per real time while a sentence is new. */
const SLOW_SPEED = 0.001;
const READING_MS_MIN = 1000;
const READING_MS_PER_WORD = 170;

export class Playback {
  isPaused = false;
  /** The moment on screen. */
  time = 0;
  /** The index of the first entry that follows the cluster's setup. */
  firstIndex = 1;
  /** @type {LiveStep | undefined} */
  step;
  /** @type {LiveStep[]} */
  #upcoming = [];
  #readingMs = 0;
  #queue = Promise.resolve();
  #queuedCount = 0;

  /**
   * @param {App} app
   * @param {boolean} hasLog
   */
  constructor(app, hasLog) {
    this.app = app;
    this.hasLog = hasLog;
  }

  get isBusy() {
    return this.#queuedCount > 0;
  }

  get isAtRest() {
    return this.#upcoming.length === 0;
  }

  get pace() {
    if (this.isPaused) return "paused";
    if (!this.step) return "starting";
    if (this.isAtRest) return "waiting for your click";
    return this.#readingMs > 0 ? "slow motion" : "real time";
  }

  /**
   * May be later than the run's last event, because timers are not recorded.
   * @returns {number}
   */
  get #simulatedTime() {
    return this.app.live.status.now;
  }

  /** Starts with a healthy cluster. If the logs are shown, they contain one put. */
  restart() {
    return this.#enqueue(async () => {
      await this.#send({ do: "exercise" });
      let end = await this.#send({ do: "until", at: SETUP_TIME });
      if (this.hasLog) {
        this.firstIndex = end.state(findLeader(end)).last + 1;
        await this.#send(createPut(end));
        end = await this.#send({ do: "until", at: 2 * SETUP_TIME });
      }
      await this.#simulateAhead(end);
      this.isPaused = false;
      this.#showNext();
    });
  }

  /** @param {(now: RunEvent) => Command[]} choose Gets the cluster as earlier clicks have left it. */
  act(choose) {
    return this.#enqueue(async () => {
      const commands = this.step ? choose(this.step.event.at(this.time)) : [];
      const since = await this.#send({ do: "back", at: Math.round(this.time) });
      for (const command of commands) await this.#send(command);
      await this.#simulateAhead(since);
      this.#showNext();
    });
  }

  /** Rewinds the simulation to the moment on screen, for the viewer. */
  handToViewer() {
    return this.#enqueue(async () => {
      await this.#send({ do: "back", at: Math.round(this.time) });
      this.time = this.#simulatedTime;
    });
  }

  /** Continues from the moment at which the viewer has left the simulation. */
  takeFromViewer() {
    return this.#enqueue(async () => {
      const since = await this.#send({ do: "pause" });
      const time = this.#simulatedTime;
      const event = await this.#simulateAhead(since);
      if (time === this.time) return;
      const text = "The run continues from the moment at which you closed the details.";
      this.#upcoming.unshift({ event, time, text });
      this.#showNext();
    });
  }

  /** Shows the next step at once. */
  skip() {
    if (!this.isBusy) this.#showNext();
  }

  /** @param {number} elapsedMs Real time. */
  advance(elapsedMs) {
    if (this.isPaused || this.isBusy || this.isAtRest) return;
    const isReading = this.#readingMs > 0;
    this.#readingMs -= elapsedMs;
    const time = this.time + elapsedMs * 1e6 * (isReading ? SLOW_SPEED : 1);
    if (time < this.#upcoming[0].time - 1) this.time = time;
    else if (!isReading) this.#showNext();
  }

  #showNext() {
    const step = this.#upcoming.shift();
    if (!step) return;
    this.step = step;
    this.time = step.time;
    this.#readingMs = READING_MS_MIN + step.text.split(/\s+/).length * READING_MS_PER_WORD;
  }

  /**
   * Finds the steps up to the cluster's next rest. Returns `since` as an event of the longer run.
   * @param {RunEvent} since
   */
  async #simulateAhead(since) {
    const sinceTime = this.#simulatedTime;
    let last = sinceTime;
    for (let count = 0; ; count++) {
      const until = last + REST_TIME + SETTLE_TIME;
      const { history } = await this.#send({ do: "until", at: until });
      const start = new RunEvent(history, since.index);
      const steps = narrate(start, sinceTime, this.hasLog);
      last = steps.at(-1)?.time ?? last;
      if (last + REST_TIME <= until || count === EXTENSION_COUNT_MAX) {
        this.#upcoming = [...steps, describeRest(start, last + SETTLE_TIME)];
        return start;
      }
    }
  }

  /**
   * Executes a command, and returns the run's last event.
   * @param {Command} command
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

/**
 * Returns a put for the leader, or else for a running server, or else for the first one.
 * @param {RunEvent} now
 * @returns {Command}
 */
export function createPut(now) {
  const [name] = [...now.servers(({ power }) => power === "up"), ...now.servers()];
  return { do: "put", server: Number((findLeader(now) ?? name).at(-1)) };
}

/** @param {RunEvent} now */
export function canPut(now) {
  return now.history.run.operations.length < PUT_COUNT_MAX;
}
