// Connects the live page to its simulation, in a worker or in `kvraft tour`.

import { showFailure } from "./frame.js";
import { IS_STATIC_SITE } from "./host.js";

/** Has the part of a WebSocket's interface that the live page uses. */
export class SimulatorSocket extends EventTarget {
  #isOpen = false;
  /** @type {import("./types").Transport} */
  #transport;

  /** @param {import("./types").Link} link */
  constructor(link) {
    super();
    const text = JSON.stringify(link);
    this.#transport = IS_STATIC_SITE ? this.#startWorker(text) : this.#connect(text);
  }

  /**
   * The simulation may open before the viewer has loaded.
   * @param {string} type
   * @param {EventListener} listener
   */
  addEventListener(type, listener) {
    if (type === "open" && this.#isOpen) queueMicrotask(() => listener(new Event(type)));
    else super.addEventListener(type, listener);
  }

  /** @param {string} command */
  send(command) {
    if (this.#isOpen) this.#transport.send(command);
    else this.addEventListener("open", () => this.#transport.send(command));
  }

  /**
   * @param {string} link
   * @returns {import("./types").Transport}
   */
  #startWorker(link) {
    const worker = new Worker("worker.js", { type: "module" });
    worker.onerror = () => this.#fail("The simulator could not be loaded.");
    worker.onmessage = ({ data }) => this.#receive(data);
    worker.postMessage(link);
    return { send: (command) => worker.postMessage(command), close: () => worker.terminate() };
  }

  /** @param {string} link */
  #connect(link) {
    const socket = new WebSocket(`ws://${location.host}/live`);
    socket.binaryType = "arraybuffer";
    socket.onopen = () => socket.send(link);
    socket.onmessage = ({ data }) => this.#receive(data);
    socket.onclose = () => {
      if (this.#isOpen) this.dispatchEvent(new Event("close"));
      else this.#fail("The simulator could not be reached. Is kvraft tour still running?");
      this.#isOpen = false;
    };
    // A page in the back/forward cache must not hold a simulation. Its address replays the run.
    window.addEventListener("pagehide", () => socket.close());
    window.addEventListener("pageshow", ({ persisted }) => persisted && location.reload());
    return socket;
  }

  /** @param {string | ArrayBuffer} data */
  #receive(data) {
    /** @type {{ failure?: string, opened?: boolean }} */
    const { failure, opened } = typeof data === "string" ? JSON.parse(data) : {};
    if (failure) {
      this.#fail(failure);
    } else if (opened) {
      this.#isOpen = true;
      this.dispatchEvent(new Event("open"));
    } else {
      this.dispatchEvent(new MessageEvent("message", { data }));
    }
  }

  /** @param {string} message */
  #fail(message) {
    this.#transport.close();
    showFailure(message);
  }
}
