// Checks `kvraft sim --ui`: stepping, injecting faults, undoing, saving and replaying.

import { type ChildProcess } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { connect } from "node:net";
import { expect } from "@playwright/test";
import { interrupt, kvraft, printedAddress, scratch } from "../fixtures";
import { test } from "./page";

let server: ChildProcess;
let address: URL;

test.beforeEach(async ({ start }, { tags }) => {
  const drawn = " --clients 3 --ops-max 200 --seconds 600 --profile quiet";
  server = start(`sim --ui --seed 5 -n 3${tags.includes("@default-run") ? "" : drawn}`);
  address = await printedAddress(server);
});

/** Page script that returns the latest state of each server. */
function servers() {
  const { run, history } = app.stages[0];
  return Object.fromEntries(
    run.nodes.flatMap(({ kind, name }, node) =>
      kind === "server" ? [[name, history.state(node, run.count - 1)]] : [],
    ),
  );
}

test("only requests from the server's own page are accepted", async () => {
  const host = `Host: ${address.host}`;
  const upgrade = [
    host,
    "Connection: Upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Version: 13",
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
  ];
  for (const [path, headers, status] of [
    ["/", [host], 200],
    ["/", ["Host: kvraft.example"], 403],
    ["/live", [...upgrade, `Origin: ${address.origin}`], 101],
    ["/live", [...upgrade, "Origin: http://kvraft.example"], 403],
    ["/live", [...upgrade, "Origin: null"], 403],
    ["/live", upgrade, 403],
    ["/live", [host, `Origin: ${address.origin}`], 426],
  ] as const) {
    const socket = connect(Number(address.port), address.hostname);
    socket.write([`GET ${path} HTTP/1.1`, ...headers, "\r\n"].join("\r\n"));
    const [response] = await once(socket, "data");
    socket.destroy();
    expect(String(response).slice(0, 12), `${path} with ${headers}`).toBe(`HTTP/1.1 ${status}`);
  }
});

test("a live run is controlled, undone, saved and replayed", async ({ viewer, page }) => {
  const inject = (fault: string) => page.click(`[data-fault='${fault}']`);
  const faultCount = () => app.live.status.done.length;
  await viewer.open(address.href);

  await expect(page.locator("button.primary")).toHaveText("▶ Start the simulation");
  await viewer.expect(() => app.view.to - app.view.from).toBeGreaterThan(2e9);
  await page.screenshot({ path: scratch("opened.png") });

  await test.step("step, run and pause", async () => {
    const count = await viewer.run(() => app.stage.run.count);
    await page.click("#live-step");
    await viewer.expect(() => app.stage.run.count).toBeGreaterThan(count);
    await page.selectOption("#live-speed", "1");
    await viewer.expect(() => app.live.status.speed).toBe(1);
    await page.click("#live-run");
    await viewer.expect(() => app.live.status.now).toBeGreaterThan(1e9);
    await page.click("#live-run");
    await viewer.expect(() => app.live.status.running).toBe(false);
    expect(Object.values(await viewer.run(servers)).map(({ role }) => role)).toContain("leader");
  });

  await test.step("inject and undo faults", async () => {
    await inject("crash 1");
    await viewer.expect(servers).toMatchObject({ server1: { power: "down" } });
    await expect(page.locator("#live-now")).toHaveText(/server1 crashes$/);
    await expect(page.locator("[data-fault='pause 1']")).toBeDisabled();
    // An error message is shown in full.
    await viewer.run(() => app.live.fault("crsh 1"));
    const error = page.locator("#live-says");
    await expect(error).toContainText("coordinator");
    expect(await error.evaluate((it) => it.scrollWidth <= it.clientWidth)).toBe(true);
    await inject("restart 1");
    await viewer.expect(servers).toMatchObject({ server1: { power: "up" } });
    await inject("pause 2");
    await viewer.expect(servers).toMatchObject({ server2: { power: "paused" } });
    await inject("resume 2");
    await viewer.expect(faultCount).toBe(4);
    await page.getByLabel("server3 on one side").click();
    await page.click("#live-split");
    await viewer.expect(faultCount).toBe(5);
    await viewer.expect(() => app.stage.run.bands.map(({ kind }) => kind)).toContain("partition");
    await expect(page.locator("#cluster .cut")).toHaveCount(2);
    await inject("heal");
    await expect(page.locator("#cluster .cut")).toHaveCount(0);
    await viewer.expect(faultCount).toBe(6);
    await inject("disconnect 2");
    await inject("reconnect 2");
    await viewer.expect(faultCount).toBe(8);
    // Branching from an earlier time undoes the faults.
    await viewer.run(() => app.goTime(5e8));
    await page.click("#live-branch");
    await viewer.expect(faultCount).toBe(0);
    await viewer.expect(() => app.live.status.now).toBeLessThanOrEqual(5e8);
  });

  await viewer.run(() => app.live.tell({ do: "until", at: 8e8 }));
  await viewer.expect(() => app.live.status.now).toBeGreaterThan(7e8);
  await inject("crash 1");
  await viewer.expect(faultCount).toBe(1);
  await viewer.run(() => app.live.tell({ do: "until", at: 1.5e9 }));
  await viewer.expect(() => app.live.status.now).toBeGreaterThan(1.4e9);
  await page.click("#live-save");
  await viewer.expect(() => app.live.saved).toBeDefined();
  writeFileSync(scratch("live.plan"), await viewer.run(() => app.live.saved));
  await page.click("#live-shiviz");
  await viewer.expect(() => app.live.saved).toMatch(/^server1 \{.*"server2":/m);
  const events = () => {
    const { at, nodes, node, shapes, shape } = app.stages[0].run;
    return Array.from(
      at,
      (at, event) => `${at} ${nodes[node[event]].name} ${shapes[shape[event]].kind}`,
    );
  };
  const live = await viewer.run(events);
  expect(live.length).toBeGreaterThan(100);
  await interrupt(server);
  await viewer.expect(() => app.live.status.ending).toBe("the program has ended");

  kvraft("sim --plan", scratch("live.plan"), "--html", scratch("replay.html"));
  await viewer.open(scratch("replay.html"));
  expect((await viewer.run(events)).slice(0, live.length)).toEqual(live);
});

test("a running page serves requests and keeps input @default-run", async ({ viewer, page }) => {
  const passes = async (nanoseconds: number) => {
    const now = await viewer.run(() => app.live.status.now);
    await viewer.expect(() => app.live.status.now).toBeGreaterThan(now + nanoseconds);
  };
  await viewer.open(address.href);

  await test.step("put and get", async () => {
    const newest = page.locator("#live-requests li").first();
    await page.fill("#live-key", "mine");
    await page.fill("#live-value", "two words");
    await page.click("#live-put");
    await viewer.expectInPanel("cannot contain spaces");
    await page.fill("#live-value", "<b>1");
    await page.dblclick("#live-put");
    await expect(newest).toContainText("put mine = <b>1: done");
    await page.selectOption("#live-server", "server2");
    await page.click("#live-get");
    await expect(newest).toContainText("server2get mine: mine=<b>1");
    await expect(page.locator("#live-requests li")).toHaveCount(2);
  });

  await test.step("the fault box keeps its text, focus and error", async () => {
    await page.locator("#live-line").pressSequentially("crsh 1\n");
    const error = page.locator("#live-line ~ .error");
    await expect(error).toContainText("crsh");
    await page.keyboard.type("blo");
    await page.dispatchEvent("#live-crash", "click");
    await expect(page.locator("#cluster .down")).toHaveCount(1);
    await passes(2e8);
    await page.keyboard.type("ck c1 s1");
    await expect(page.locator("#live-line")).toHaveValue("block c1 s1");
    await expect(error).toContainText("crsh");
    await page.keyboard.press("Enter");
    await expect(page.locator("ol.done li")).toHaveText([/crash leader$/, /block c1 s1$/]);
    await expect(error).toBeHidden();
  });

  await page.click("#tab-moments");
  await viewer.expectInPanel("crashes, down from then on", "kvraft sim --plan live.plan");

  await test.step("the diagram follows the run after a rewind and a reload", async () => {
    const isFollowing = () => app.live.status.running && app.view.now === app.live.status.now;
    await page.click(".moment.crashes");
    await page.click("#live-branch");
    await expect(page.locator("#live-run")).toHaveText("▶ Run");
    await page.click("#live-run");
    await passes(1e8);
    await viewer.expect(isFollowing).toBe(true);
    await page.selectOption("#live-speed", "0.1");
    await viewer.expect(() => app.live.status.speed).toBe(0.1);
    await viewer.open(address.href, "#from=0&to=1e8&now=5e7");
    await expect(page.locator("#live-speed")).toHaveValue("0.1");
    await viewer.expect(isFollowing).toBe(true);
  });
});
