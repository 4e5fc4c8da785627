// The panel of the live page: the user's requests, the servers with their faults, and a free form.
//
// Invariant: the forms are created once and never detached by an update, so they keep their text,
// focus and error message while the run goes on.

import { make } from "viewer/base.js";
import { isOff } from "viewer/history.js";
import { resultOf } from "viewer/operations.js";

/**
 * @typedef {{ name: string, isOffline: boolean, state: ServerState }} Server
 * @typedef {{ do: string } & Record<string, unknown>} Command
 * @typedef {object} Simulation
 * @property {{ running: boolean, done: string[], homes: Record<string, number> }} status
 * @property {(command: Command) => Promise<string | null>} act Resolves to the error, if any.
 * @property {(command: Command) => boolean} isPending
 * @property {(text: string) => void} fault
 * @property {(error: string) => void} report
 * @property {(operation: RunHistory["run"]["operations"][number]) => void} choose
 */

const REQUEST_ROW_COUNT_MAX = 8;

/** @param {string} name */
const idOf = (name) => name.replace(/^\D+/, "");

/** @type {(id: string, label: string, placeholder: string) => HTMLInputElement} */
const textBox = (id, label, placeholder) =>
  make("input", {
    type: "text",
    id,
    placeholder,
    "aria-label": label,
    spellcheck: "false",
    autocomplete: "off",
    autocapitalize: "none",
  });

/**
 * Replaces the children of `parent` only if they differ, because a button that is replaced between
 * press and release is not clicked. The focus stays on the control at the same position.
 * @param {HTMLElement} parent
 * @param {HTMLElement[]} children
 */
function update(parent, children) {
  const isEqual =
    parent.children.length === children.length &&
    children.every((child, index) => child.isEqualNode(parent.children[index]));
  if (isEqual) return;
  /** @type {() => HTMLElement[]} */
  const controls = () => Array.from(parent.querySelectorAll("button, input"));
  const focused = controls().findIndex((control) => control === document.activeElement);
  parent.replaceChildren(...children);
  controls()[focused]?.focus({ preventScroll: true });
}

export class LivePanel {
  #simulation;
  /** The ids of the servers that are selected for a partition. */
  #chosen = new Set();
  #key = textBox("live-key", "key", "key");
  #value = textBox("live-value", "value", "value");
  #server = make("select", { id: "live-server", "aria-label": "server to ask" });
  #line = textBox("live-line", "fault to inject", "Other fault, such as: block s1 s2");
  #requests = make("ol", { id: "live-requests", class: "moments" });
  #servers = make("div", { class: "servers" });
  #done = make("div");

  /** @param {Simulation} simulation */
  constructor(simulation) {
    this.#simulation = simulation;
    const hint =
      "Isolate cuts a server's links to its peers, until you heal them. " +
      "Disconnect also cuts off its clients, until you reconnect it.";
    this.element = make(
      "div",
      { id: "live-panel" },
      make("div", { id: "live-request" }, this.#requestForm(), this.#requests),
      this.#servers,
      this.#faultForm(),
      make("p", { class: "hint" }, hint),
      make("h2", {}, "Injected faults"),
      this.#done,
    );
  }

  /**
   * @param {RunHistory} history
   * @param {Server[]} servers
   */
  show(history, servers) {
    this.#showServerChoice(servers);
    update(this.#requests, this.#requestRows(history));
    update(this.#servers, [...servers.map((it) => this.#serverRow(it)), this.#partitionRow()]);
    const done = this.#simulation.status.done.map((text) => make("li", {}, make("code", {}, text)));
    update(this.#done, [
      done.length > 0
        ? make("ol", { class: "done" }, ...done)
        : make("p", { class: "hint" }, "None yet. Each fault becomes a line of the plan."),
    ]);
  }

  /**
   * A form that sends a command, and shows its error until the next attempt.
   * @param {HTMLElement[]} controls
   * @param {(button: HTMLButtonElement) => Command} commandOf
   */
  #form(controls, commandOf) {
    const error = make("p", { class: "error", role: "alert" });
    /** @param {SubmitEvent} event */
    const onsubmit = async (event) => {
      event.preventDefault();
      const button = /** @type {HTMLButtonElement} */ (event.submitter);
      const command = commandOf(button);
      if (this.#simulation.isPending(command)) return;
      error.textContent = "";
      button.ariaDisabled = "true";
      error.textContent = await this.#simulation.act(command);
      button.ariaDisabled = null;
      if (error.textContent) error.scrollIntoView({ block: "nearest" });
    };
    return make("form", { onsubmit }, ...controls, error);
  }

  #requestForm() {
    const put = make("button", { id: "live-put", onclick: ignoreRepeatedClick }, "Put");
    const get = make("button", { id: "live-get", onclick: ignoreRepeatedClick }, "Get");
    // Without a value, Enter reads the key.
    this.#key.addEventListener("keydown", (event) => {
      if (event.key !== "Enter" || this.#value.value !== "") return;
      event.preventDefault();
      get.click();
    });
    return this.#form([this.#key, this.#value, this.#server, put, get], (button) => ({
      do: "request",
      server: Number(this.#server.value),
      key: this.#key.value.trim(),
      value: button === put ? this.#value.value.trim() : null,
    }));
  }

  #faultForm() {
    const inject = make("button", { onclick: ignoreRepeatedClick }, "Inject");
    return this.#form([this.#line, inject], () => {
      // Further typing must replace the fault, and not run shortcuts.
      this.#line.focus();
      this.#line.select();
      return { do: "fault", text: this.#line.value };
    });
  }

  /**
   * Clients can be pinned only to the initial servers, so the list is filled once.
   * @param {Server[]} servers
   */
  #showServerChoice(servers) {
    if (this.#server.length > 0) return;
    this.#server.append(...servers.map(({ name }) => make("option", { value: idOf(name) }, name)));
  }

  /**
   * The user's latest requests, newest first.
   * @param {RunHistory} history
   */
  #requestRows(history) {
    const { homes, running } = this.#simulation.status;
    const own = history.run.operations.filter(({ client }) => history.name(client) in homes);
    return own
      .slice(-REQUEST_ROW_COUNT_MAX)
      .reverse()
      .map((operation) => {
        const pending = running ? "waiting" : "waiting for the simulation to run";
        const result = operation.to === null ? pending : resultOf(operation);
        const cause =
          operation.outcome !== "ok" && operation.answer ? ` (${operation.answer})` : "";
        const onclick = () => this.#simulation.choose(operation);
        return make(
          "li",
          {},
          make(
            "button",
            { type: "button", class: "moment", "data-sent": operation.from, onclick },
            make("span", { class: "at" }, `server${homes[history.name(operation.client)]}`),
            make("span", {}, make("strong", {}, operation.text), `: ${result}${cause}`),
          ),
        );
      });
  }

  /**
   * @param {string} label
   * @param {string} text The fault.
   * @param {{ title?: string, disabled?: boolean }} options
   */
  #button(label, text, { title = text, disabled = false } = {}) {
    /** @param {MouseEvent} event */
    const onclick = (event) => {
      // The second click of a double click would hit the button that undoes the fault.
      if (event.detail <= 1) this.#simulation.fault(text);
    };
    const attributes = { type: "button", title, disabled, "data-fault": text, onclick };
    const isPending = this.#simulation.isPending({ do: "fault", text });
    return make("button", { ...attributes, "aria-disabled": isPending ? "true" : null }, label);
  }

  /** @param {Server} server */
  #serverRow({ name, isOffline, state }) {
    const id = idOf(name);
    const isDown = state.power === "down";
    const box = make("input", { type: "checkbox", "aria-label": `${name} on one side` });
    box.checked = this.#chosen.has(id);
    box.onchange = () => (box.checked ? this.#chosen.add(id) : this.#chosen.delete(id));
    const role = isOff(state) ? state.power : `${state.role}, term ${state.term}`;
    return make(
      "fieldset",
      { class: "server" },
      make("legend", {}, make("label", {}, box, ` ${name} · ${role}`)),
      isDown ? this.#button("Restart", `restart ${id}`) : this.#button("Crash", `crash ${id}`),
      state.power === "paused"
        ? this.#button("Resume", `resume ${id}`)
        : this.#button("Pause", `pause ${id}`, { disabled: isDown }),
      this.#button("Isolate", `partition isolate ${id}`, {
        title: "cut its links to the other servers",
      }),
      isOffline
        ? this.#button("Reconnect", `reconnect ${id}`)
        : this.#button("Disconnect", `disconnect ${id}`, {
            title: "cut its links to servers and clients",
          }),
    );
  }

  #partitionRow() {
    const fault = () => `partition split ${[...this.#chosen]}`;
    const isPending = this.#simulation.isPending({ do: "fault", text: fault() });
    /** @param {MouseEvent} event */
    const onclick = (event) => {
      if (event.detail > 1) return;
      if (this.#chosen.size > 0) this.#simulation.fault(fault());
      else this.#simulation.report("Select the servers of one side, and then partition them.");
    };
    const split = make(
      "button",
      { type: "button", id: "live-split", "aria-disabled": isPending ? "true" : null, onclick },
      "Partition selected",
    );
    return make("p", { class: "links" }, split, this.#button("Heal partitions", "heal"));
  }
}

/**
 * The second click of a double click must not send a command again.
 * @param {MouseEvent} event
 */
function ignoreRepeatedClick(event) {
  if (event.detail > 1) event.preventDefault();
}
