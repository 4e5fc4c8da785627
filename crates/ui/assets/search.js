// The keys under a prefix that contain a text. The list replaces the tree during a search.
//
// A search reads every key, so only a quick one is repeated when keys change. The result of a slow
// one is marked as old.

/** @import { Grant, Navigate, Place } from "./api.js" */
import { Actions } from "./actions.js";
import { NOWHERE, call, scopeOf } from "./api.js";
import { hint, make, render } from "./dom.js";
import { Freshness } from "./freshness.js";
import { loadGrants, showGrants } from "./grants.js";
import { counted, formatCount, showKey } from "./text.js";

/** The search pauses at this number of matches, and continues with an empty list. */
const MATCH_COUNT_MAX = 100;
const QUICK_TIME_MS_MAX = 1_000;

/** One pass over the keys. */
class Run {
  /** @type {string[]} */
  keys = [];
  searchedCount = 0;
  /** The revision of the first response, or null before it. @type {number | null} */
  revision = null;
  isFinished = false;
  /** Whether the last request has failed, so that the result is incomplete. */
  hasFailed = false;
  isSlow = false;
  /** Whether the cluster has changed since `revision`. */
  isOld = false;

  /** @param {string | null} from The first key, in base64. */
  constructor(from) {
    this.from = from;
    this.next = from;
  }
}

export class Search {
  place = NOWHERE;
  /** The run that is shown. An earlier one stops when it finds itself replaced. */
  run = new Run(null);
  freshness = new Freshness();
  /** @type {Grant[] | null} */
  grants = null;
  actions = new Actions(() => this.render());

  /**
   * @param {HTMLElement} host
   * @param {Navigate} navigate
   */
  constructor(host, navigate) {
    this.host = host;
    this.navigate = navigate;
  }

  /** @param {Place} place */
  show(place) {
    /** @param {Place} place */
    const query = (place) => JSON.stringify({ ...place, key: "" });
    const isNew = query(place) !== query(this.place);
    this.place = place;
    if (isNew) void this.start(null);
    this.render();
  }

  /** Replaces the result at once. @param {string | null} from */
  async start(from) {
    const run = (this.run = new Run(from));
    this.freshness = new Freshness();
    if (this.place.find) await this.#complete(run, run);
  }

  /** Checks whether keys have changed, and replaces the result once a new one is complete. */
  async refresh() {
    const shown = this.run;
    if (!shown.isFinished) return;
    if (!shown.hasFailed) {
      const probe = await this.#request(shown, shown.from, 0);
      if (!probe) return;
      const isChanged = probe.revision !== shown.revision;
      shown.isOld = isChanged && shown.isSlow;
      if (!isChanged || shown.isSlow) return this.render();
    }
    const run = new Run(shown.from);
    await this.#complete(run, shown);
    if (this.run === shown && !run.hasFailed) this.run = run;
    this.render();
  }

  /** Fills `run`, for as long as `shown` is shown. @type {(run: Run, shown: Run) => Promise<void>} */
  async #complete(run, shown) {
    const began = performance.now();
    do {
      this.render();
      const found = await this.#request(shown, run.next, MATCH_COUNT_MAX - run.keys.length);
      run.hasFailed = !found;
      if (!found) break;
      run.keys.push(...found.keys.map((key) => atob(key)));
      run.searchedCount += found.searchedCount;
      run.next = found.next;
      run.revision ??= found.revision;
    } while (run.next && run.keys.length < MATCH_COUNT_MAX);
    // Waiting for a quorum takes time, but puts no load on the cluster.
    run.isSlow = performance.now() - began > QUICK_TIME_MS_MAX && run.searchedCount > 10_000;
    run.isFinished = true;
    this.render();
  }

  /**
   * Returns null if the request fails, or if `shown` has been replaced.
   * @type {(shown: Run, from: string | null, limit: number) => Promise<import("./api.js").Matches | null>}
   */
  async #request(shown, from, limit) {
    const { place, freshness } = this;
    try {
      const found = await call("search", {
        ...scopeOf(place),
        text: btoa(place.find),
        from,
        limit,
      });
      freshness.receive(found);
      return this.run === shown ? found : null;
    } catch (error) {
      freshness.fail(error);
      if (freshness.isDenied) {
        Object.assign(shown, { keys: [], revision: null, next: null, hasFailed: true });
        this.grants = await loadGrants();
      }
      this.render();
      return null;
    }
  }

  render() {
    const { keys, next, from, isOld, isFinished, hasFailed } = this.run;
    const { freshness, actions } = this;
    /** @param {string} key */
    const row = (key) =>
      make(
        "li",
        {},
        make(
          "button.row",
          { "aria-current": key === this.place.key, onclick: () => this.navigate({ key }) },
          showKey(key),
        ),
      );
    /** @type {(label: string, from: string | null, note: string) => Element} */
    const offer = (label, from, note) =>
      make(
        "li.note",
        {},
        actions.button(label, () => this.start(from), isFinished),
        hint(note),
      );
    render(
      this.host,
      make("p.hint.total", { role: "status" }, ...this.#summary()),
      make(
        "ul",
        {},
        freshness.error && make("li.note.bad", {}, freshness.error),
        ...(freshness.isDenied ? showGrants(this.grants, this.navigate) : []),
        (from || isOld) && offer("Search again", null, from ? "Earlier keys are omitted." : ""),
        ...keys.map(row),
        isFinished && !hasFailed && next && offer("Search further", next, "More keys follow."),
      ),
    );
  }

  #summary() {
    const { keys, searchedCount, revision, isOld, isFinished } = this.run;
    if (revision === null) return [!isFinished && "Searching…"];
    const old = `the cluster has changed since revision ${formatCount(revision)}`;
    return [
      `${counted(keys.length, "match", "matches")} in ${counted(searchedCount, "key")}`,
      !isFinished && " · searching…",
      isOld && make("span.warning.stale", {}, old),
      this.freshness.mark(),
    ];
  }
}
