// A server rejects the requests of web pages, unless `cors` lists their origin.

import { once } from "node:events";
import { createServer } from "node:http";
import { type AddressInfo } from "node:net";
import { type Page, expect } from "@playwright/test";
import { test as base, scratch } from "../fixtures";

const KEY = JSON.stringify({ key: btoa("k") });

/** Serves an empty page on a free port. */
async function servePage() {
  const server = createServer((_, response) => response.end("<!doctype html>"));
  await once(server.listen(0, "127.0.0.1"), "listening");
  const close = () => new Promise((closed) => server.close(closed).closeAllConnections());
  return { port: (server.address() as AddressInfo).port, close };
}

const test = base.extend<{ ports: { site: number; client: number; peer: number } }>({
  /** A page in a browser that resolves `*.example` to loopback. Console errors are expected. */
  page: async ({ playwright, launchOptions }, use) => {
    const rules = ["--host-resolver-rules=MAP *.example 127.0.0.1", "--no-proxy-server"];
    const args = [...launchOptions.args!, ...rules];
    const browser = await playwright.chromium.launch({ ...launchOptions, args });
    await use(await browser.newPage());
    await browser.close();
  },

  /** A website, and a server that has the key `k` and lists the origin `app.example`. */
  ports: async ({ start }, use) => {
    const [site, client, peer] = await Promise.all([servePage(), servePage(), servePage()]);
    await Promise.all([client.close(), peer.close()]);
    start(
      `server --listen-client 127.0.0.1:${client.port} --listen-peer 127.0.0.1:${peer.port}`,
      `--set=cors=["http://app.example:${site.port}"]`,
      `--data-dir=${scratch("data")}`,
    );
    await expect(async () => expect((await call(client.port, "put")).status).toBe(200)).toPass();
    await use({ site: site.port, client: client.port, peer: peer.port });
    await site.close();
  },
});

/** Calls the JSON gateway from Node.js, which is not a web page. */
const call = (port: number, method: string) =>
  fetch(`http://127.0.0.1:${port}/v3/kv/${method}`, { method: "POST", body: KEY });

const hasKey = async (port: number) => "kvs" in (await (await call(port, "range")).json());

type TextRequest = Pick<RequestInit, "method" | "mode" | "referrerPolicy"> & {
  headers?: Record<string, string>;
  body?: string;
};

/** Sends a request from the page. Returns its status, or 0 if the browser hides the response. */
const send = (page: Page, url: string, options: TextRequest = {}) =>
  page.evaluate(
    async ([url, options]) => (await fetch(url, options).catch(() => null))?.status ?? 0,
    [url, options] as const,
  );

const opensWebSocket = (page: Page, port: number) =>
  page.evaluate(
    (url) =>
      new Promise((resolve) => {
        const socket = new WebSocket(url);
        socket.onopen = () => resolve(true);
        socket.onerror = () => resolve(false);
      }),
    `ws://127.0.0.1:${port}/kvraft/peer`,
  );

test("another site cannot delete a key", async ({ page, ports }) => {
  await page.goto(`http://page.example:${ports.site}/`);
  const url = `http://127.0.0.1:${ports.client}/v3/kv/deleterange`;
  // Without a referrer, the browser sends `Origin: null`.
  for (const referrerPolicy of ["origin", "no-referrer"] as const) {
    const response = page.waitForResponse(url);
    await send(page, url, { method: "POST", body: KEY, mode: "no-cors", referrerPolicy });
    expect((await response).status()).toBe(403);
  }
  expect(await hasKey(ports.client)).toBe(true);
});

test("a page cannot read after DNS rebinding", async ({ page, ports }) => {
  // The server's error page stands in for a page whose name now resolves to the server.
  await page.goto(`http://page.example:${ports.client}/`);
  expect(await send(page, "/v3/kv/range", { method: "POST", body: KEY })).toBe(403);
  expect(await send(page, "/metrics", { referrerPolicy: "no-referrer" })).toBe(403);
});

test("no page can open the peer port", async ({ page, ports }) => {
  for (const host of ["page.example", "app.example"]) {
    await page.goto(`http://${host}:${ports.site}/`);
    expect(await opensWebSocket(page, ports.peer), host).toBe(false);
  }
});

test("a listed origin can use the gateway", async ({ page, ports }) => {
  await page.goto(`http://app.example:${ports.site}/`);
  const url = `http://127.0.0.1:${ports.client}/v3/kv/deleterange`;
  // This content type makes the browser send a preflight request.
  const headers = { "Content-Type": "application/json" };
  expect(await send(page, url, { method: "POST", body: KEY, headers })).toBe(200);
  expect(await hasKey(ports.client)).toBe(false);
});

test("an operator can open the metrics", async ({ page, ports }) => {
  const response = await page.goto(`http://127.0.0.1:${ports.client}/metrics`);
  expect(response?.status()).toBe(200);
});
