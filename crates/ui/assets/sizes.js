// Measures the tree's sizes on request, since that reads every value.

/** @import { Listing, Size } from "./api.js" */
import { isRepeated } from "./actions.js";
import { call, messageOf } from "./api.js";
import { button, hint, make } from "./dom.js";
import { formatBytes, formatCount } from "./text.js";

/** Whether the cluster has changed since the sizes were measured. @param {Listing} listing */
export const hasOldSizes = ({ measured, revision }) =>
  measured !== null && measured.revision !== revision;

export class Measurement {
  /** The progress of the running measurement, or "". */
  progress = "";
  isStopped = false;
  error = "";
  /** Whether the tree lists the largest entries, instead of all by name. */
  isBySize = false;

  /**
   * @param {() => void} onProgress
   * @param {() => Promise<unknown>} relist
   */
  constructor(onProgress, relist) {
    this.onProgress = onProgress;
    this.relist = relist;
  }

  /** @param {string} prefix */
  async #run(prefix) {
    [this.progress, this.error] = ["Measuring…", ""];
    try {
      for (let isFirst = true; !this.isStopped; isFirst = false) {
        this.onProgress();
        const { step, done, total, isFinished } = await call("measure", {
          prefix: btoa(prefix),
          isFirst,
        });
        if (isFinished) {
          await this.#sort(true);
          break;
        }
        this.progress = `Measuring: ${step}, ${Math.floor((100 * done) / (total || 1))} %`;
      }
    } catch (error) {
      this.error = messageOf(error);
    }
    [this.progress, this.isStopped] = ["", false];
    this.onProgress();
  }

  /** @param {boolean} isBySize */
  #sort(isBySize) {
    this.isBySize = isBySize;
    return this.relist();
  }

  #stop() {
    this.isStopped = true;
    this.onProgress();
  }

  /** The summary above the tree. @type {(prefix: string, listing: Listing) => Element} */
  show(prefix, listing) {
    const { measured } = listing;
    const size = measured?.size;
    const summary =
      measured &&
      `${size ? describe(size) : "Sizes"} at revision ${formatCount(measured.revision)}`;
    const problem = this.error || measured?.warning;
    const label = measured ? "Measure again" : "Measure sizes";
    return make(
      "div.measurement",
      {},
      hint(
        this.progress || summary || "Measuring reads all values.",
        hasOldSizes(listing) && make("span.warning.stale", {}, "the cluster has changed since"),
      ),
      make(
        "div.actions",
        {},
        this.progress
          ? button("Stop", (event) => isRepeated(event) || this.#stop(), {
              disabled: this.isStopped,
            })
          : button(label, (event) => isRepeated(event) || this.#run(prefix)),
        measured &&
          button(`Sort by ${this.isBySize ? "name" : "size"}`, () => this.#sort(!this.isBySize)),
      ),
      problem && make("p.warning", { role: "alert" }, problem),
    );
  }
}

/** @param {Size} size */
const describe = ({ liveBytes, historyBytes, isExact }) =>
  `${isExact ? "" : "At least "}${formatBytes(liveBytes)} live` +
  (historyBytes === null ? "" : `, ${formatBytes(historyBytes)} history`);

/** The size in a row of the tree: live, and after a plus the history. @type {(size: Size, isOld: boolean) => Element} */
export const showSize = (size, isOld) =>
  make(
    "span.size",
    { title: describe(size) + (isOld ? " when last measured" : ""), "data-old": isOld },
    `${size.isExact ? "" : "≥ "}${formatBytes(size.liveBytes)}`,
    size.historyBytes ? make("span.history", {}, ` + ${formatBytes(size.historyBytes)}`) : null,
  );
