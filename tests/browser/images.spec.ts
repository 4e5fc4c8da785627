// Takes the screenshots of the README and the manual. Only `cargo xtask screenshots` runs this file.

import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { type Page, expect } from "@playwright/test";
import { image, kvraft, printedAddress, scratch } from "./fixtures";
import { test } from "./site/server";
import {
  ENDPOINTS,
  base64,
  gateway,
  keys,
  press,
  printed,
  put,
  row,
  test as clusterTest,
} from "./ui/cluster";

test.use({ viewport: { width: 1440, height: 900 } });

async function capture(page: Page, name: string) {
  await page.mouse.move(0, 0);
  await page.screenshot({ path: image(name) });
}

test("a lesson @image", async ({ site, page }) => {
  await page.goto(`${site}tour.html?lesson=partition&step=4`);
  await expect(page.locator("#entries")).toContainText("green");
  await capture(page, "tour.png");
});

test("a violation @image", async ({ viewer, page }) => {
  kvraft("sim --example --html", scratch("example.html"));
  await viewer.open(scratch("example.html"));
  await expect(page.locator("#cluster .leader")).toHaveCount(2);
  // Leave the room to the diagram and to the steps that led to the violation.
  await page.click("#logs-toggle");
  await page.click("#legend-host summary");
  await capture(page, "violation.png");
});

test("the live page @image", async ({ start, viewer, page }) => {
  const server = start(
    "sim --ui --seed 5 -n 5 --clients 2 --ops-max 200 --seconds 600 --profile quiet",
  );
  await viewer.open((await printedAddress(server)).href);
  const runUntil = async (time: number) => {
    await page.waitForFunction(() => !app.live.isAsking);
    await viewer.run((at) => app.live.tell({ do: "until", at }), time);
    await viewer.expect(() => app.view.now).toBe(time);
  };
  await runUntil(3e9);
  await page.click("#live-crash");
  await runUntil(5.5e9);
  await expect(page.locator("#cluster :is(.leader, .down)")).toHaveCount(2);
  await capture(page, "live.png");
});

/** Reads and writes through server 1, to fill the page's charts. */
async function sendRequests(seconds: number) {
  const prefixes = ["jobs", "sessions", "jobs", "users", "jobs", "sessions", "carts"];
  const end = Date.now() + seconds * 1000;
  for (let count = 0; Date.now() < end; count++) {
    const key = `${prefixes[count % prefixes.length]}/${count}`;
    const read = () => gateway("kv/range", { key: base64(key) });
    await Promise.all([put(key, "x".repeat(100)), read(), read(), sleep(40)]);
  }
}

clusterTest("the Cluster tab @image", async ({ page, clusterUrl }) => {
  kvraft("move-leader server-3 --command-timeout=60s", ENDPOINTS);
  await page.goto(clusterUrl);
  await sendRequests(30);
  await press(page, "Kill the leader");
  await expect(page.locator("#throughput text.election").first()).toContainText("leads term");
  await press(page, "Restart all");
  await sendRequests(28);
  await expect(page.locator("#figures")).toContainText("3 of 3");
  await capture(page, "ui-cluster.png");
});

clusterTest("the Keys tab @image", async ({ page, start }) => {
  const sample = (name: string) => readFileSync(`../../crates/keyspace/testdata/${name}.pb`);
  const samples = { configmaps: "config-map", deployments: "deployment", secrets: "secret" };
  for (const [resource, name] of Object.entries(samples)) {
    for (const object of ["billing/api", "search/api", "shop/cart", "shop/checkout", "shop/web"]) {
      await put(`/registry/${resource}/${object}`, sample(name));
    }
  }
  await put("/registry/deployments/shop/web", sample("deployment-scaled"));
  await page.goto((await printed(start("ui --write", ENDPOINTS))) + keys("/registry/"));
  await press(page, "Measure sizes");
  await expect(page.locator(".measurement")).toContainText("live");
  for (const name of ["deployments/", "shop/", "web"]) await row(page, name).click();
  await expect(page.locator("#history .added").first()).toBeVisible();
  await capture(page, "ui-keys.png");
});
