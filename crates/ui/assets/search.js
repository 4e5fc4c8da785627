// The keys under a prefix that contain a text. The list replaces the tree during a search.

import { call, messageOf } from "./api.js";
import { button, hint, make, render } from "./dom.js";
import { counted, showKey } from "./text.js";

/** The search pauses at this number of matches, and continues with an empty list. */
const MATCH_COUNT_MAX = 100;

export class Search {
  prefix = "";
  text = "";
  /** @type {string | null} */
  selected = null;
  /** The current run. An earlier one stops when it finds itself replaced. */
  run = newRun();

  /**
   * @param {HTMLElement} host
   * @param {(change: { key: string }) => void} navigate
   */
  constructor(host, navigate) {
    this.host = host;
    this.navigate = navigate;
  }

  /** @type {(prefix: string, text: string, key: string | null) => void} */
  show(prefix, text, key) {
    const isNew = prefix !== this.prefix || text !== this.text;
    Object.assign(this, { prefix, text, selected: key });
    if (isNew) void this.#search(null);
    this.#render();
  }

  /** @param {string | null} from */
  async #search(from) {
    const run = (this.run = newRun());
    if (!this.text) return;
    const request = { prefix: btoa(this.prefix), text: btoa(this.text) };
    run.next = from;
    try {
      do {
        this.#render();
        const limit = MATCH_COUNT_MAX - run.keys.length;
        const found = await call("search", { ...request, from: run.next, limit });
        run.keys.push(...found.keys.map((key) => atob(key)));
        run.searchedCount += found.searchedCount;
        run.next = found.next;
        run.isStale ||= found.isStale;
      } while (run === this.run && run.next && run.keys.length < MATCH_COUNT_MAX);
    } catch (error) {
      run.error = messageOf(error);
    }
    run.isFinished = true;
    this.#render();
  }

  #render() {
    const { keys, searchedCount, next, error, isStale, isFinished } = this.run;
    /** @param {string} key */
    const row = (key) =>
      make(
        "li",
        {},
        make(
          "button.row",
          { "aria-current": key === this.selected, onclick: () => this.navigate({ key }) },
          showKey(key),
        ),
      );
    render(
      this.host,
      make(
        "p.hint.total",
        { role: "status" },
        `${counted(keys.length, "match", "matches")} in ${counted(searchedCount, "key")}`,
        !isFinished && " · searching…",
        isStale && make("span.warning", {}, " · no quorum, possibly stale"),
      ),
      make(
        "ul",
        {},
        error && make("li.note.bad", {}, error),
        ...keys.map(row),
        isFinished &&
          next &&
          make(
            "li.note",
            {},
            button("Search further", () => this.#search(next)),
            hint("More keys follow."),
          ),
      ),
    );
  }
}

function newRun() {
  return {
    keys: /** @type {string[]} */ ([]),
    searchedCount: 0,
    next: /** @type {string | null} */ (null),
    error: "",
    isStale: false,
    isFinished: false,
  };
}
