// Checks the server of `kvraft tour`: its port, its origin, its limit of simulations, and its end.

import { expect } from "@playwright/test";
import { interrupt, kvraft, printedAddress } from "../fixtures";
import { test } from "../viewer/page";

test("a used port, an unknown page and a foreign origin are rejected", async ({ start }) => {
  const address = await printedAddress(start("tour"));
  expect(() => kvraft("tour --port", address.port)).toThrow(/choose another port/);
  expect(await (await fetch(address)).text()).toContain("Start the tour");
  expect((await fetch(`${address}package.json`)).status).toBe(404);
  const headers = { Origin: "http://kvraft.example" };
  for (const path of ["", "live"]) {
    expect((await fetch(address + path, { headers })).status).toBe(403);
  }
});

test("simulations are limited, and end with their tabs", async ({ start, page }) => {
  const server = start("tour");
  const address = await printedAddress(server);
  const other = await page.context().newPage();
  await other.goto(address.href);
  await other.evaluate(async () => {
    for (let count = 0; count < 8; count++) {
      const socket = new WebSocket(`ws://${location.host}/live`);
      socket.onopen = () => socket.send(JSON.stringify({ seed: "1", servers: "1", until: "0" }));
      await new Promise((done) => (socket.onmessage = done));
    }
  });
  await page.goto(`${address}simulator.html#until=${3e9}`);
  await expect(page.locator("#fatal")).toContainText("8 simulations are already open");
  // The reload must not restore the view of the empty run.
  await expect(page).toHaveURL(/now=/);
  await other.close();
  await expect(async () => {
    await page.reload();
    await page.waitForSelector("#fatal, #cluster .server");
    expect(await page.locator("#fatal").count()).toBe(0);
  }).toPass();
  expect(await page.evaluate(async () => (await viewer).view.now)).toBe(3e9);
  await interrupt(server);
  await expect(page.locator("#live-says")).toHaveText("the program has ended");
});
