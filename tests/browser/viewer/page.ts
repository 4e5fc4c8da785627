// Opens and drives the viewer, and creates variants of the recorded page.

import { readFileSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { pathToFileURL } from "node:url";
import { gunzipSync, gzipSync } from "node:zlib";
import { type Page, expect } from "@playwright/test";
import { test as base, scratch } from "../fixtures";

/** The page of a run with faults and elections. `cargo xtask browser-tests` records it. */
export const RECORDED = resolve("../../target/browser-tests/recorded.html");

export class Viewer {
  constructor(private page: Page) {}

  /** Opens a file or an HTTP address, and waits until it is painted. */
  async open(address: string, fragment = "") {
    // Changing only the fragment would not reload the page.
    await this.page.goto("about:blank");
    await this.page.goto(
      (address.startsWith("http:") ? address : pathToFileURL(address)) + fragment,
    );
    await this.page.evaluate(async () => {
      const probe = new OffscreenCanvas(1, 1).getContext("2d")!;
      const count: typeof countPixels = (box, color, tolerance) => {
        probe.fillStyle = color;
        probe.fillRect(0, 0, 1, 1);
        const [r, g, b] = probe.getImageData(0, 0, 1, 1).data;
        const { painter } = app.stage;
        const scale = (side: number) =>
          Math.round((side * painter.canvas.width) / painter.width) || 1;
        const { data } = painter.context.getImageData(...box.map(scale));
        let found = 0;
        for (let at = 0; at < data.length; at += 4) {
          const distance = Math.abs(data[at] - r) + Math.abs(data[at + 1] - g);
          if (distance + Math.abs(data[at + 2] - b) < tolerance) found++;
        }
        return found;
      };
      Object.assign(globalThis, { app: await viewer, countPixels: count });
    });
  }

  /** Runs a script in the page, after all pending changes are painted. */
  async run<Result, Argument>(script: (argument: Argument) => Result, argument?: Argument) {
    await this.page.evaluate(
      () => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done))),
    );
    return (await this.page.evaluate(script as Untyped, argument)) as Awaited<Result>;
  }

  /** Polls a script's result until the assertion holds. */
  expect<Result>(script: () => Result) {
    return expect.poll<unknown>(() => this.run(script));
  }

  /** Presses keys in turn, painting in between. */
  async press(...keys: string[]) {
    for (const key of keys) {
      await this.page.keyboard.press(key);
      await this.run(() => {});
    }
  }

  async expectInPanel(...texts: string[]) {
    for (const text of texts) await expect(this.page.locator("#panel")).toContainText(text);
  }
}

export const test = base.extend<{ viewer: Viewer }>({
  viewer: ({ page }, use) => use(new Viewer(page)),
});

const EMBEDDED_RUN = /(<script type="application\/x-kvraft-run">)([^<]+)(<\/script>)/;
const HEADER_SIZE_OFFSET = "kvraft-run 1\n".length;

/** Writes a page with one copy of the recorded run per function, which edits its JSON header. */
export function variant(name: string, ...edits: ((header: Untyped) => void)[]) {
  const page = readFileSync(RECORDED, "utf8").replace(EMBEDDED_RUN, (_, open, data, close) => {
    const bytes = gunzipSync(Buffer.from(data, "base64"));
    const start = HEADER_SIZE_OFFSET + 4;
    const end = start + bytes.readUInt32LE(HEADER_SIZE_OFFSET);
    const copies = edits.map((edit) => {
      const header = JSON.parse(bytes.toString("utf8", start, end));
      edit(header);
      const json = Buffer.from(JSON.stringify(header));
      const copy = Buffer.concat([bytes.subarray(0, start), json, bytes.subarray(end)]);
      copy.writeUInt32LE(json.length, HEADER_SIZE_OFFSET);
      return open + gzipSync(copy).toString("base64") + close;
    });
    return copies.join("\n");
  });
  writeFileSync(scratch(name), page);
  return scratch(name);
}
