// Provides the pages under test: those of `kvraft tour`, or the static site.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { type AddressInfo } from "node:net";
import { extname, join } from "node:path";
import { KVRAFT, printedAddress } from "../fixtures";
import { test as base } from "../viewer/page";

/** The folder of the static site. `cargo xtask site --test` sets it. */
export const SITE = process.env.KVRAFT_SITE;

/** A phone's browser leaves this much of its screen to the page. */
export const SCREENS = { laptop: { width: 1280, height: 720 }, phone: { width: 390, height: 664 } };

const PREFIX = "/kvraft/";
const TYPES: Record<string, string> = {
  ".html": "text/html",
  ".js": "text/javascript",
  ".css": "text/css",
  ".svg": "image/svg+xml",
  ".wasm": "application/wasm",
};

type Use = (address: string) => Promise<void>;

/** Serves a folder below a path prefix, as GitHub Pages does. */
async function serveFolder(folder: string, use: Use) {
  const server = createServer((request, response) => {
    const { pathname } = new URL(request.url!, "http://127.0.0.1");
    if (!pathname.startsWith(PREFIX)) return response.writeHead(404).end();
    const type = TYPES[extname(pathname)] ?? "application/octet-stream";
    readFile(join(folder, pathname.slice(PREFIX.length))).then(
      (body) => response.writeHead(200, { "Content-Type": type }).end(body),
      () => response.writeHead(404).end(),
    );
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  await use(`http://127.0.0.1:${(server.address() as AddressInfo).port}${PREFIX}`);
  server.close().closeAllConnections();
}

/** Runs `kvraft tour` outside the checkout, and without other programs on its path. */
async function serveTour(use: Use) {
  const server = spawn(KVRAFT, ["tour"], {
    cwd: "/",
    env: { PATH: "" },
    stdio: ["ignore", "pipe", "inherit"],
  });
  await use((await printedAddress(server)).href);
  server.kill("SIGKILL");
}

export const test = base.extend<{ site: string }>({
  // eslint-disable-next-line no-empty-pattern -- Playwright requires the pattern.
  site: ({}, use) => (SITE ? serveFolder(SITE, use) : serveTour(use)),
});
