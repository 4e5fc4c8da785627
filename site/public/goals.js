// Checks the goal of an exercise: queries about the learner's run, and the verdicts.

import { describeEntry } from "./entries.js";
import { isPut } from "./moves.js";

/** @typedef {import("./events.js").RunEvent} RunEvent */
/** @typedef {import("./types").Verdict} Verdict */

/** @type {(text: string) => Verdict} */
export const solved = (text) => ({ kind: "solved", text });

/** @type {(text: string) => Verdict} */
export const hint = (text) => ({ kind: "hint", text });

/** @type {(text: string) => Verdict} */
export const next = (text) => ({ kind: "next", text });

/**
 * A leader without a majority steps down within seconds, which is too soon for a learner to react.
 * @type {Verdict}
 */
export const SEND_PUT_NOW = {
  kind: "next",
  text: "The leader has no majority, and will soon step down. The clock waits: send a put now.",
  stopsClock: true,
};

/**
 * Returns the puts on a server's disk.
 * @type {(event: RunEvent, server: string) => { index: number, term: number, text: string }[]}
 */
export function storedPuts(event, server) {
  const puts = [];
  for (let index = 1; index <= event.state(server).durable; index++) {
    const entry = event.entry(index, server);
    const { kind, text } = describeEntry(entry?.text ?? "");
    if (entry && kind === "put") puts.push({ index, term: entry.term, text });
  }
  return puts;
}

/** The learner's run, up to one step. */
export class Attempt {
  #events;

  /**
   * @param {import("./types").LiveStep} step
   * @param {import("./types").Move[]} moves
   * @param {RunEvent[]} events The events after the setup that `find` can return.
   */
  constructor({ event, time, isRest }, moves, events) {
    this.now = event;
    /** Whether nothing changes any more without another move. */
    this.isAtRest = isRest ?? false;
    this.moves = moves.filter((move) => move.time <= time);
    this.#events = events;
    this.leader = event.leader();
    /** A crashed server keeps its last role in the recording, and so does a frozen one. */
    this.crashed = event.servers(({ power }) => power === "down");
    this.frozen = event.servers(({ power }) => power === "paused");
  }

  /**
   * Returns the past events of a kind.
   * @param {string} kind One of `MILESTONES`.
   */
  find(kind) {
    return this.#events.filter((it) => it.kind === kind && it.index <= this.now.index);
  }

  /** Returns the ends of each cut link. */
  cutLinks() {
    const names = this.now.servers();
    const links = names.flatMap((one, at) => names.slice(at + 1).map((other) => [one, other]));
    return links.filter(([one, other]) => !this.now.isLinked(one, other));
  }

  /** Returns a hint if a link is cut, for a goal that needs all links. */
  objectToCuts() {
    const [link] = this.cutLinks();
    if (!link) return undefined;
    const crashed = link.find((name) => this.crashed.includes(name));
    const repair = crashed ? `Restart ${crashed}, and repair` : "Repair";
    return hint(`This goal needs no cut link. ${repair} the one between ${link.join(" and ")}.`);
  }

  /** Whether a running leader reaches a majority. */
  hasQuorum() {
    const { leader, now } = this;
    if (!leader) return false;
    const running = now.servers(({ power }) => power === "up");
    const reached = running.filter((name) => name === leader || now.isLinked(leader, name));
    return reached.length > now.servers().length / 2;
  }

  /** Whether the last move was a fault, and the leader is now without a majority. */
  isLeaderStranded() {
    const move = this.moves.at(-1);
    return !!move && !isPut(move) && !!this.leader && !this.hasQuorum();
  }

  /**
   * Returns the highest index that any server has committed up to an event.
   * @param {RunEvent} event
   */
  committedIndex(event = this.now) {
    // A server may restart with a lower commit index than it had.
    const crashes = this.find("Crash").filter((it) => it.index <= event.index);
    const states = [event, ...crashes].flatMap((it) => it.servers().map((name) => it.state(name)));
    return Math.max(...states.map(({ commit }) => commit));
  }

  /** Returns a put that is on a disk but has not been committed, and its server. */
  uncommittedPut() {
    const { now } = this;
    const committed = this.committedIndex();
    const puts = now.servers().flatMap((server) => {
      return storedPuts(now, server).map((put) => ({ ...put, server }));
    });
    // An entry that conflicts with a committed one is uncommitted at any index.
    return puts.find(({ index, term }) => {
      const holders = now.servers(({ commit, first }) => first <= index && index <= commit);
      return index > committed || holders.some((name) => now.entry(index, name)?.term !== term);
    });
  }
}

/** The kinds of event that `Attempt.find` can return. */
const MILESTONES = new Set(["BecameLeader", "Crash", "LogTruncated", "Pause", "Reply", "Start"]);

/** Checks the goal at each step of one run. A solution holds for all later steps. */
export class Judge {
  /** @type {Verdict[]} */
  #verdicts = [];
  #judge;

  /**
   * @param {import("./types").Exercise} exercise
   * @param {RunEvent} start The last event of the setup.
   * @param {import("./types").Move[]} moves
   * @param {import("./types").LiveStep[]} steps
   */
  constructor(exercise, start, moves, steps) {
    const events = start.following(Infinity).filter((it) => MILESTONES.has(it.kind));
    /** @param {number} position */
    this.#judge = (position) => exercise.check(new Attempt(steps[position], moves, events));
  }

  /** @param {number} position The index of a step. */
  verdictAt(position) {
    while (this.#verdicts.length <= position) {
      const last = this.#verdicts.at(-1);
      this.#verdicts.push(last?.kind === "solved" ? last : this.#judge(this.#verdicts.length));
    }
    return this.#verdicts[position];
  }
}
