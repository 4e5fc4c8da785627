// A run that goes on while it is looked at: commands to the program that runs it, and its answers.
//
// One command is under way at a time; "look" asks for what is new as soon as the last is painted.

import { byId, formatTime, make } from "viewer/base.js";
import { decodeBytes } from "viewer/decode.js";
import { LivePanel } from "viewer/live-panel.js";
import { tell } from "viewer/words.js";

const SPEEDS = [[0.0001, "1/10 000"], [0.001, "1/1000"], [0.01, "1/100"], [0.1, "1/10"], [1, "1"], [10, "10"]];

/** The buttons of the bar that are disabled while they act, with their fault or command. */
const BUTTONS = {
  "#live-crash": "crash leader", "[data-live=startAll]": "restart all", "#live-branch": "back",
  "#live-save": "plan", "#live-shiviz": "shiviz",
};

/** The operation of `run` that an earlier recording of it had as `operation`; null if it is gone. */
export const sameOperation = (run, { text, from }) =>
  run.operations.find((one) => one.from === from && one.text === text) ?? null;

/** Whether the page was served by a program that still runs. */
export const isLive = () => document.querySelector("meta[name=kvraft-live]") !== null;

export class Live {
  constructor(app) {
    this.app = app;
    this.status = { now: 0, running: false, speed: 1, ending: null, error: null, done: [], homes: {} };
    this.waiting = [];
    /** For each command that the user waits for, by its JSON, the function that receives its error. */
    this.pending = new Map();
    /** The error of the user's last action. It stays until the next one. */
    this.error = null;
    this.panel = new LivePanel(this);
    /** Answers so far: for whoever drives the page. */
    this.answers = 0;
    byId("live-bar").hidden = false;
    byId("tab-live").hidden = false;
    byId("live-speed").replaceChildren(...SPEEDS.map(([value, text]) =>
      make("option", { value, selected: value === this.status.speed }, `${text} × real time`)));
    this.shownSpeed = this.status.speed;
    byId("live-speed").addEventListener("change", (event) =>
      this.tell({ do: "speed", speed: Number(event.target.value) }));
    this.opened = new Promise((done) => { this.onOpen = done; });
    // The site supplies a worker with the interface of a WebSocket.
    this.socket = globalThis.liveSocket ?? new WebSocket(`ws://${location.host}/live`);
    this.socket.binaryType = "arraybuffer";
    this.socket.addEventListener("open", () => this.tell({ do: "look" }));
    this.socket.addEventListener("message", ({ data }) => this.#heard(data));
    this.socket.addEventListener("close", () => {
      this.status = { ...this.status, running: false, ending: "the program has ended" };
      this.isClosed = true;
      for (const done of this.pending.values()) done(this.status.ending);
      this.pending.clear();
      this.show();
    });
  }

  /** Sends a command after those before it are answered. */
  tell(command) {
    this.waiting.push(command);
    if (!this.isAsking) this.#next();
  }

  /** Sends the command of a button or form, and resolves to its error or null. */
  act(command) {
    if (this.isClosed) return Promise.resolve(this.status.ending);
    return new Promise((done) => {
      this.pending.set(JSON.stringify(command), done);
      this.error = null;
      this.tell(command);
      this.show();
    });
  }

  isPending(command) { return this.pending.has(JSON.stringify(command)); }

  /** Like `act`, but shows the error in the bar, and ignores a command that is already under way. */
  async #actOnce(command) {
    if (!this.isPending(command)) this.report(await this.act(command));
  }

  report(error) {
    if (error === null) return;
    this.error = error;
    this.show();
  }

  #next() {
    const command = this.asked = this.waiting.shift();
    this.isAsking = command !== undefined;
    if (this.isAsking) this.socket.send(JSON.stringify(command));
  }

  async #heard(data) {
    if (typeof data === "string") {
      this.status = JSON.parse(data);
      const { plan, shiviz } = this.status;
      if (plan === null && shiviz === null) return;
      this.#save(plan ?? shiviz, plan === null ? "shiviz_output.log" : "live.plan");
    } else {
      const run = await decodeBytes(data);
      // After a reload, the address may still name an earlier moment of a run that goes on.
      const isResumed = this.status.running && (this.answers === 0 || this.asked.do === "run");
      this.app.replaceRun(run, this.status.now, isResumed || this.asked.do === "back");
    }
    const asked = JSON.stringify(this.asked);
    this.pending.get(asked)?.(this.status.error);
    this.pending.delete(asked);
    this.answers += 1;
    this.show();
    this.onOpen();
    requestAnimationFrame(() => {
      if (this.status.running && this.waiting.length === 0) this.waiting.push({ do: "look" });
      this.#next();
    });
  }

  /** Keeps the plan or the ShiViz log in a file. */
  #save(text, name) {
    this.saved = text;
    const address = URL.createObjectURL(new Blob([text], { type: "text/plain" }));
    make("a", { href: address, download: name }).click();
    URL.revokeObjectURL(address);
  }

  runOrPause() { this.tell({ do: this.status.running ? "pause" : "run" }); }
  step() { this.tell({ do: "step" }); }
  skip() { this.tell({ do: "until", at: Math.round(this.status.now + 1e7) }); }
  save() { this.#actOnce({ do: "plan" }); }
  saveLog() { this.#actOnce({ do: "shiviz" }); }
  fault(text) { this.#actOnce({ do: "fault", text }); }
  crashLeader() { this.fault("crash leader"); }
  startAll() { this.fault("restart all"); }

  /** Goes on from the moment that is looked at: what was done after it is undone. */
  branch() {
    this.#actOnce({ do: "back", at: Math.max(Math.round(this.app.view.now), 0) });
  }

  /** Shows one of the user's requests in the diagram. */
  choose(operation) {
    const { app } = this;
    app.goTime(operation.to ?? operation.from);
    app.chooseOperation(sameOperation(app.stages[0].run, operation));
  }

  show() {
    const { running, ending, now, speed } = this.status;
    const { error } = this;
    // The menu keeps the user's choice until the program has confirmed it.
    if (speed !== this.shownSpeed) byId("live-speed").value = String(this.shownSpeed = speed);
    byId("live-run").textContent = running ? "❚❚ Pause" : now === 0 ? "▶ Start the simulation" : "▶ Run";
    byId("live-run").classList.toggle("primary", !running && !ending);
    byId("live-crash").classList.toggle("primary", running && this.status.done.length === 0);
    // For whoever goes on step by step.
    const { run, history } = this.app.stages[0];
    const last = run.count - 1;
    const says = !running && run.at[last] === now ? `: ${tell(history, last) ?? history.kind(last)}` : "";
    byId("live-now").textContent = `live at ${formatTime(now, "virtual", 1000)}${says}`;
    byId("live-says").textContent = error ?? ending ?? "";
    byId("live-says").className = error || ending ? "says" : "";
    byId("live-crash").disabled = !this.#servers().some(({ state }) =>
      state.role === "leader" && state.power !== "down");
    const pending = [...this.pending.keys()].map((text) => JSON.parse(text));
    for (const [selector, action] of Object.entries(BUTTONS)) {
      const isActing = pending.some((command) => (command.text ?? command.do) === action);
      document.querySelector(selector).ariaDisabled = isActing ? "true" : null;
    }
    this.panel.show(history, this.#servers());
    this.app.changed("panel");
  }

  /** All servers as they are now. */
  #servers() {
    const { run, history } = this.app.stages[0];
    const isOffline = (number) => run.bands.some(({ nodes, to, text }) =>
      nodes.includes(number) && to > this.status.now && text.endsWith("and clients"));
    return run.nodes.flatMap(({ name, kind }, number) =>
      (kind === "server" ? [{ name, isOffline: isOffline(number), state: history.state(number, run.count - 1) }] : []));
  }
}
