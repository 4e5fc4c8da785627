// Lets a lesson find the events of a recording by their meaning, and inspect the servers there.

import { blockedLinks } from "viewer/cluster.js";
import { FATE, decodeBytes, fieldsOf, isReceive } from "viewer/decode.js";
import { History } from "viewer/history.js";

/** @typedef {Record<string, string | number | RegExp>} Pattern Required fields, and `node`. */

export class RunEvent {
  /**
   * @param {RunHistory} history
   * @param {number} index
   */
  constructor(history, index) {
    this.history = history;
    this.index = index;
    /** In nanoseconds. */
    this.time = history.run.at[index];
    this.node = history.name(history.run.node[index]);
    /** A message has its kind where it is sent. Its arrival has the kind `Arrival`. */
    this.kind = isReceive(history.run, index) ? "Arrival" : history.kind(index);
    /** @type {Record<string, string | number>} */
    this.fields = Object.fromEntries(fieldsOf(history.run, index));
  }

  /**
   * Returns the first event of a recording in `runs/`.
   * @param {string} name
   */
  static async load(name) {
    const response = await fetch(`runs/${name}.run`);
    if (!response.ok) throw new Error(`runs/${name}.run: HTTP status ${response.status}`);
    return new RunEvent(new History(await decodeBytes(await response.arrayBuffer())), 0);
  }

  /**
   * Returns the first event from this one on that passes `test`, or throws.
   * @param {(event: RunEvent) => boolean} test
   */
  until(test, description = String(test)) {
    for (let index = this.index; index < this.history.run.count; index++) {
      const event = new RunEvent(this.history, index);
      if (test(event)) return event;
    }
    throw new Error(`the run has no such event after #${this.index}: ${description}`);
  }

  /**
   * Returns the last event up to this one that passes `test`, or throws.
   * @param {(event: RunEvent) => boolean} test
   */
  backUntil(test, description = String(test)) {
    for (let index = this.index; index >= 0; index--) {
      const event = new RunEvent(this.history, index);
      if (test(event)) return event;
    }
    throw new Error(`the run has no such event before #${this.index}: ${description}`);
  }

  /** @type {(kind: string, pattern?: Pattern) => boolean} */
  matches(kind, pattern = {}) {
    if (this.kind !== kind) return false;
    return Object.entries(pattern).every(([name, wanted]) => {
      const value = name === "node" ? this.node : this.fields[name];
      return wanted instanceof RegExp ? wanted.test(String(value)) : value === wanted;
    });
  }

  /**
   * Returns the first later event of a kind, or throws.
   * @param {string} kind
   * @param {Pattern} pattern
   */
  next(kind, pattern = {}) {
    const description = `${kind} ${Object.entries(pattern).join(" ")}`;
    return this.until((it) => it.index > this.index && it.matches(kind, pattern), description);
  }

  /**
   * Returns the last event of a kind up to this one, or throws.
   * @param {string} kind
   * @param {Pattern} pattern
   */
  latest(kind, pattern = {}) {
    const description = `${kind} ${Object.entries(pattern).join(" ")}`;
    return this.backUntil((it) => it.matches(kind, pattern), description);
  }

  /**
   * Returns the whole run's events of a kind.
   * @param {string} kind
   * @param {Pattern} pattern
   */
  all(kind, pattern = {}) {
    const events = Array.from(this.history.run.at, (_, index) => new RunEvent(this.history, index));
    return events.filter((it) => it.matches(kind, pattern));
  }

  /**
   * Returns the later events that are at most `span` nanoseconds after this one.
   * @param {number} span
   */
  following(span) {
    const length = this.history.eventAt(this.time + span) - this.index;
    return Array.from({ length }, (_, at) => new RunEvent(this.history, this.index + 1 + at));
  }

  /**
   * Returns the last event of the run up to a time.
   * @param {number} time
   */
  at(time) {
    return new RunEvent(this.history, Math.max(this.history.eventAt(time), 0));
  }

  /** Returns the event before this one, or the first event. */
  previous() {
    return new RunEvent(this.history, Math.max(this.index - 1, 0));
  }

  /** Returns the last event of the run. */
  end() {
    return new RunEvent(this.history, this.history.run.count - 1);
  }

  /**
   * Returns the arrow of the message that this event sends.
   * @param {string} label
   */
  arrow(label = String(this.fields.what)) {
    return { from: this.node, to: String(this.fields.to), label };
  }

  /**
   * Returns the arrows of this message and of its copies for other servers, except lost ones.
   * @param {string} label
   */
  broadcastArrows(label) {
    return this.all(this.kind, { node: this.node })
      .filter((it) => it.time === this.time && this.history.run.fate[it.index] !== FATE.LOST)
      .map((it) => it.arrow(label));
  }

  /** Returns the granted votes that have reached this event's server in its current term. */
  votes() {
    const votes = this.all("VoteAnswer", {
      to: this.node,
      term: this.state().term,
      granted: "yes",
    });
    return votes.filter((vote) => {
      const arrival = this.history.arrival[vote.index];
      return arrival >= 0 && arrival <= this.index;
    });
  }

  /** Whether the run was recorded with a planted bug. */
  hasBug() {
    return this.history.run.violations.length > 0;
  }

  /** @type {(from: string, to: string) => boolean} */
  isCut(from, to) {
    // A recording may end its partitions at the time of its last event.
    const time = Math.min(this.time, this.history.end - 1);
    return blockedLinks(this.history, time)(this.#number(from), this.#number(to));
  }

  /** @type {(one: string, other: string) => boolean} */
  isLinked(one, other) {
    return !this.isCut(one, other) && !this.isCut(other, one);
  }

  /**
   * Whether the viewer's Disconnect has cut a server off from the whole network.
   * @param {string} name
   */
  isOffline(name) {
    const time = Math.min(this.time, this.history.end - 1);
    const bands = this.history.run.bands.filter((it) => it.from <= time && time < it.to);
    return bands.some(
      (it) => it.nodes.includes(this.#number(name)) && /and clients$/.test(it.text),
    );
  }

  /** Returns the event that sent the message which arrives here. */
  sendEvent() {
    return new RunEvent(this.history, this.history.run.cause[this.index]);
  }

  /**
   * Returns the send of the last message of a kind that this event's node has received, or throws.
   * @param {string} kind
   */
  lastReceived(kind) {
    const { node } = this;
    return this.backUntil(
      (it) => it.matches("Arrival", { node }) && it.sendEvent().kind === kind,
      `the arrival of ${kind}`,
    ).sendEvent();
  }

  /** Whether the message that this event sends has arrived by the end of the run. */
  isDelivered() {
    return this.history.arrival[this.index] >= 0;
  }

  /** Returns the arrival of the message that this event sends, or throws. */
  arrival() {
    return this.until(({ index }) => index === this.history.arrival[this.index], "its arrival");
  }

  /**
   * Returns the event at which a check fails, or throws.
   * @param {string} check
   */
  violation(check) {
    const found = this.history.run.violations.find((it) => it.check === check);
    if (!found) throw new Error(`the run does not violate ${check}`);
    return new RunEvent(this.history, found.event ?? this.history.eventAt(found.at));
  }

  /** The state of a server after this event. */
  state(server = this.node) {
    return this.history.state(this.#number(server), this.index);
  }

  /**
   * An entry of a server's log after this event, or null.
   * @param {number} index
   */
  entry(index, server = this.node) {
    return this.history.entry(this.#number(server), index, this.index);
  }

  /**
   * The names of the servers whose state passes `test`.
   * @param {(state: ServerState) => boolean} test
   */
  servers(test = () => true) {
    return this.history.run.nodes
      .filter((it) => it.kind === "server")
      .map((it) => it.name)
      .filter((name) => test(this.state(name)));
  }

  /**
   * Returns the running leader with the highest term, if there is one.
   * @returns {string | undefined}
   */
  leader() {
    const leaders = this.servers(({ role, power }) => role === "leader" && power === "up");
    return leaders.toSorted((a, b) => this.state(b).term - this.state(a).term)[0];
  }

  /**
   * The names of the servers that have a matching entry on disk, joined by commas.
   * @param {number} index
   * @param {RegExp} text
   */
  holders(index, text) {
    return this.servers(({ durable }) => durable >= index)
      .filter((name) => text.test(this.entry(index, name)?.text ?? ""))
      .join();
  }

  /** @param {RunEvent} earlier */
  millisecondsSince(earlier) {
    return Number(((this.time - earlier.time) / 1e6).toPrecision(2));
  }

  /**
   * Returns this event if `test` holds. A lesson states in this way what its text relies on.
   * @param {(event: RunEvent) => boolean} test
   */
  expect(test) {
    if (!test(this)) throw new Error(`the run contradicts the lesson at #${this.index}: ${test}`);
    return this;
  }

  /** @param {string} server */
  #number(server) {
    return this.history.run.nodes.findIndex(({ name }) => name === server);
  }
}
