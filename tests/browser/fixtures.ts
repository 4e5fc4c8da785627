// Fixtures for all browser tests: the program under test, and a page that must stay free of errors.

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { resolve } from "node:path";
import { createInterface } from "node:readline";
import { test as base, expect } from "@playwright/test";

export const KVRAFT = resolve(process.env.KVRAFT ?? "../../target/debug/kvraft");

const LOCAL_URL = /^(file:|data:|blob:|about:|(http|ws):\/\/127\.0\.0\.1:)/;

/** Runs kvraft to completion. `words` is split at spaces, and `rest` is passed as it is. */
export function kvraft(words: string, ...rest: string[]) {
  execFileSync(KVRAFT, [...words.split(" "), ...rest], { stdio: "pipe" });
}

/** Sends SIGINT and requires a successful exit. */
export async function interrupt(child: ChildProcess) {
  child.kill("SIGINT");
  expect(await once(child, "exit")).toEqual([0, null]);
}

/** Waits for the address of the page that kvraft serves. */
export async function printedAddress(child: ChildProcess) {
  for await (const line of createInterface(child.stdout!)) {
    if (line.startsWith("open ")) return new URL(line.split(" ")[1]);
  }
  throw new Error("kvraft exited before it printed its address");
}

/** Returns a path in the current test's output directory. */
export const scratch = (name: string) => base.info().outputPath(name);

/** Returns the path for an image of the manual. `cargo xtask screenshots` names the folder. */
export const image = (name: string) => resolve(process.env.KVRAFT_IMAGES ?? scratch(""), name);

export const test = base.extend<{ start: (words: string, ...rest: string[]) => ChildProcess }>({
  /** Fails the test on a script error, a console error or an external request. */
  page: async ({ page }, use) => {
    const errors: string[] = [];
    const check = (url: string) => LOCAL_URL.test(url) || errors.push(`external request: ${url}`);
    page.on("request", (request) => check(request.url()));
    page.on("websocket", (socket) => check(socket.url()));
    page.on("pageerror", (error) => errors.push(String(error.stack)));
    page.on("console", (message) => message.type() === "error" && errors.push(message.text()));
    await use(page);
    expect(errors).toEqual([]);
  },

  /** Starts kvraft in the background. The process does not outlive the test. */
  // eslint-disable-next-line no-empty-pattern -- Playwright requires the pattern.
  start: async ({}, use) => {
    const children: ChildProcess[] = [];
    await use((words, ...rest) => {
      const all = [...words.split(" "), ...rest];
      children.push(spawn(KVRAFT, all, { stdio: ["ignore", "pipe", "ignore"] }));
      return children[children.length - 1];
    });
    for (const child of children) child.kill("SIGKILL");
  },
});
