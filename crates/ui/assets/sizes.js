// Measures the tree's sizes on request, since that reads every value.

/** @import { Listing, Size } from "./api.js" */
import { call, messageOf } from "./api.js";
import { button, hint, make } from "./dom.js";
import { formatBytes, formatCount } from "./text.js";

export class Measurement {
  /** The progress of the running measurement, or "". */
  progress = "";
  isStopped = false;
  error = "";

  /**
   * @param {() => void} onProgress
   * @param {() => Promise<void>} onFinished
   */
  constructor(onProgress, onFinished) {
    this.onProgress = onProgress;
    this.onFinished = onFinished;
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
          await this.onFinished();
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

  /** The summary above the tree. @type {(prefix: string, measured: Listing["measured"]) => Element} */
  show(prefix, measured) {
    const size = measured?.size;
    const summary =
      measured &&
      `${size ? describe(size) : "Sizes"} at revision ${formatCount(measured.revision)}`;
    const problem = this.error || measured?.warning;
    return make(
      "div.measurement",
      {},
      hint(this.progress || summary || "Measuring reads all values."),
      this.progress
        ? button("Stop", () => (this.isStopped = true))
        : button(measured ? "Measure again" : "Measure sizes", () => this.#run(prefix)),
      problem && make("p.warning", { role: "alert" }, problem),
    );
  }
}

/** @param {Size} size */
const describe = ({ liveBytes, historyBytes, isExact }) =>
  `${isExact ? "" : "At least "}${formatBytes(liveBytes)} live` +
  (historyBytes === null ? "" : `, ${formatBytes(historyBytes)} history`);

/** The size in a row of the tree: live, and after a plus the history. @param {Size} size */
export const showSize = (size) =>
  make(
    "span.size",
    { title: describe(size) },
    `${size.isExact ? "" : "≥ "}${formatBytes(size.liveBytes)}`,
    size.historyBytes ? make("span.history", {}, ` + ${formatBytes(size.historyBytes)}`) : null,
  );
