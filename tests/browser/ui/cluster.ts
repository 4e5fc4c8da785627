// A real cluster with its page, which the tests of `kvraft ui` share.

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { type Page, expect } from "@playwright/test";
import { KVRAFT, test as base, interrupt, kvraft } from "../fixtures";

/** The first of six ports that `cargo xtask browser-tests` has reserved. */
const BASE_PORT = Number(process.env.KVRAFT_BASE_PORT);

export const endpoint = (server: number) => `127.0.0.1:${BASE_PORT + 2 * (server - 1)}`;
export const ENDPOINTS = `--endpoints=${[1, 2, 3].map(endpoint).join()}`;

export const base64 = (bytes: string | Buffer) => Buffer.from(bytes).toString("base64");

/** The fragment that selects a prefix and a key. */
export const keys = (prefix: string, key = "") =>
  `#keys?${new URLSearchParams({ prefix: base64(prefix), key: base64(key) })}`;

/** Calls etcd's JSON gateway, which takes any bytes. */
export async function gateway(path: string, request: object) {
  const options = { method: "POST", body: JSON.stringify(request) };
  const response = await fetch(`http://${endpoint(1)}/v3/${path}`, options);
  expect(response.status).toBe(200);
  return response.json();
}

export const put = (key: string | Buffer, value: string | Buffer, lease?: string) =>
  gateway("kv/put", { key: base64(key), value: base64(value), lease });

export const stored = async (key: string) =>
  (await gateway("kv/range", { key: base64(key) })).kvs?.[0];

export const row = (page: Page, name: string) => page.locator("#tree .row", { hasText: name });

export const press = (page: Page, name: string | RegExp) =>
  page.getByRole("button", { name, exact: true }).click();

/** Runs subcommands of `kvraft cluster`, such as `kill 2`. */
export function inject(...faults: string[]) {
  for (const fault of faults) kvraft(`cluster ${fault} --base-port ${BASE_PORT}`);
}

/** Requires that the total, and the order and sizes of the folders, are those of `kvraft usage`. */
export async function expectSizesOfUsage(page: Page, prefix: string, ...flags: string[]) {
  const text = execFileSync(KVRAFT, ["usage", prefix, "--rows=3", ...flags], { encoding: "utf8" });
  const [, live, history] = /: (.+) live, (.+) of history/.exec(text)!;
  await expect(page.locator(".measurement")).toContainText(`${live} live, ${history} history`);
  const folders = [...text.matchAll(/^\W*(\S+\/)\W+(\d+)\W+([\d.]+ \w+)\W+([\d.]+ \w+)/gm)];
  expect(folders, text).toHaveLength(3);
  const rows = page.locator("#tree .row[aria-expanded]");
  for (const [index, [, name, count, live, history]] of folders.entries()) {
    const cells = [name.slice(prefix.length), count === "0" ? "deleted" : count];
    cells.push(history === "0 B" ? live : `${live} + ${history}`);
    await expect(rows.nth(index).locator("> *")).toHaveText(cells);
  }
}

/** Waits for output that matches `pattern`, and returns its first group. Keeps draining the pipe. */
export function printed(child: ChildProcess, pattern = /open (http:\S+) /) {
  return new Promise<string>((resolve, reject) => {
    let text = "";
    child.stdout!.on("data", (chunk) => {
      const found = pattern.exec((text = text.slice(-10_000) + chunk));
      if (found) resolve(found[1]);
    });
    child.on("exit", () => reject(new Error(`kvraft exited after printing: ${text}`)));
  });
}

/** `clusterUrl` is the read-only page of `kvraft cluster --ui`. */
export const test = base.extend<object, { clusterUrl: string }>({
  clusterUrl: [
    // eslint-disable-next-line no-empty-pattern -- Playwright requires the pattern.
    async ({}, use) => {
      expect(BASE_PORT, "KVRAFT_BASE_PORT").toBeGreaterThan(0);
      const words = ["cluster", "--ui", "--proxy", "--base-port", String(BASE_PORT)];
      const cluster = spawn(KVRAFT, words, { stdio: ["ignore", "pipe", "inherit"] });
      await use(await printed(cluster, /^ready.*?open (http:\S+) /ms));
      await interrupt(cluster);
    },
    { scope: "worker", auto: true },
  ],
});
