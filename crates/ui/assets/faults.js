// The buttons that inject faults into a local cluster.

/** @import { Local } from "./api.js" */
/** @import { Child } from "./dom.js" */
import { Actions } from "./actions.js";
import { call, messageOf } from "./api.js";
import { byId, hint } from "./dom.js";

/** @typedef {Local["servers"][number]} Process */

export class Faults {
  /**
   * @param {() => void} redraw
   * @param {(local: Local) => void} onInjected
   */
  constructor(redraw, onInjected) {
    this.actions = new Actions(redraw);
    this.onInjected = onInjected;
  }

  /** @type {(local: Local, leader: Process | undefined) => Element[]} */
  ofCluster({ has_proxies, servers, blocked }, leader) {
    const hasDown = servers.some(({ state }) => state === "down");
    const isLeaderUp = leader !== undefined && leader.state !== "down";
    return [
      // This names the leader that the user sees. The cluster's own lookup could find a successor.
      this.#button("Kill the leader", `kill ${leader?.number}`, isLeaderUp),
      this.#button("Restart all", "restart all", hasDown),
      has_proxies
        ? this.#button("Heal partitions", "heal", blocked.length > 0)
        : hint("Partitions need Linux and kvraft cluster --proxy"),
    ];
  }

  /** @type {(local: Local, process: Process, hasLinks: boolean) => Child[]} */
  ofServer({ has_proxies }, { number, state }, hasLinks) {
    return [
      state === "down"
        ? this.#button("Restart", `restart ${number}`)
        : this.#button("Kill", `kill ${number}`),
      state === "paused"
        ? this.#button("Resume", `resume ${number}`)
        : this.#button("Pause", `pause ${number}`, state === "running"),
      has_proxies && this.#button("Partition", `isolate ${number}`, hasLinks),
    ];
  }

  /** @type {(label: string, words: string, isEnabled?: boolean) => Element} */
  #button(label, words, isEnabled) {
    return this.actions.button(label, () => this.#inject(words), isEnabled);
  }

  /** @param {string} words */
  async #inject(words) {
    const result = byId("fault-result");
    result.textContent = `${words}…`;
    result.classList.remove("bad");
    try {
      const local = await call("fault", words);
      result.textContent = `Injected: ${local.message}`;
      this.onInjected(local);
    } catch (error) {
      result.textContent = messageOf(error);
      result.classList.add("bad");
    }
  }
}
