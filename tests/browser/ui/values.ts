// Checks sizes, search, values and the editor. `page.spec.ts` imports these tests, because a second
// spec file would start a second cluster on the same ports.

import { readFileSync } from "node:fs";
import { expect } from "@playwright/test";
import { interrupt, scratch } from "../fixtures";
import {
  ENDPOINTS,
  base64,
  endpoint,
  expectSizesOfUsage,
  gateway,
  keys,
  press,
  printed,
  put,
  row,
  stored,
  test,
} from "./cluster";

/** A value that kube-apiserver wrote. */
const sample = (name: string) => readFileSync(`../../crates/keyspace/testdata/${name}.pb`);

test("sizes are those of kvraft usage, with the largest first", async ({ page, clusterUrl }) => {
  // These fill the first page by name.
  const small = (number: number) => ({ request_put: { key: base64(`space/a${number}`) } });
  await gateway("kv/txn", { success: Array.from({ length: 120 }, (_, number) => small(number)) });
  for (let count = 0; count < 3; count++) await put("space/logs/today", "x".repeat(102_384));
  await put("space/junk/old", "x".repeat(1_000_000));
  await gateway("kv/deleterange", { key: base64("space/junk/old") });
  await put("space/zoo/note", "x".repeat(123_456));
  await page.goto(clusterUrl + keys("space/"));
  await page.getByRole("button", { name: "Measure sizes" }).dblclick();
  await expectSizesOfUsage(page, "space/", ENDPOINTS);
  await row(page, "logs/").click();
  await expect(row(page, "today").locator(".size")).toHaveText("100 KiB + 200 KiB");
  await row(page, "junk/").click();
  await row(page, "old").click();
  await expect(page.locator("#history h4")).toHaveText(["Deleted", "Created"]);
  await page.screenshot({ path: scratch("sizes.png") });

  await expect(page.locator("#tree :is(.stale, [data-old])")).toHaveCount(0);
  await put("space/logs/today", "");
  await expect(page.locator(".measurement")).toContainText("the cluster has changed since");
  await expect(row(page, "today").locator("[data-old]")).toBeVisible();
  await press(page, "Sort by name");
  await expect(page.locator("#tree .row").first()).toContainText("a0");
});

test("a search finds keys by any part, and follows changes", async ({ page, clusterUrl }) => {
  const job = (number: number) => ({ request_put: { key: base64(`find/job/${1000 + number}`) } });
  await gateway("kv/txn", { success: Array.from({ length: 120 }, (_, number) => job(number)) });
  await put("find/deep/My-Needle<b>/x", "found");
  await put("needle", "outside the prefix");
  await page.goto(clusterUrl + keys("find/"));
  const rows = page.locator("#matches .row");
  await page.fill("#find", "job");
  await expect(rows).toHaveCount(100);
  await press(page, "Search further");
  await expect(rows).toHaveCount(20);
  await page.fill("#find", "nEEdle");
  await expect(rows).toHaveText(["find/deep/My-Needle<b>/x"]);
  await rows.click();
  await expect(page.locator("#value pre")).toHaveText("found");
  await page.reload();
  await expect(page.locator("#matches .total")).toHaveText("1 match in 121 keys");
  await gateway("kv/deleterange", { key: base64("find/deep/My-Needle<b>/x") });
  await put("find/needle", "");
  await expect(rows).toHaveText(["find/needle"]);
});

test("Kubernetes objects and their changes appear as YAML", async ({ page, clusterUrl }) => {
  const key = "/registry/deployments/shop/web";
  await put(key, sample("deployment"));
  await put(key, sample("deployment-scaled"));
  await page.goto(clusterUrl + keys("/registry/", key));
  await expect(page.locator("#value pre")).toContainText("kind: Deployment");
  const newest = page.locator("#history li").first();
  await expect(newest.locator(".removed", { hasText: "replicas: " })).toHaveText("replicas: 2");
  await expect(newest.locator(".added", { hasText: "replicas: " })).toHaveText("replicas: 5");
});

test("a Secret reaches the browser only on request", async ({ page, clusterUrl }) => {
  const key = "/cluster/secrets/shop/login";
  const password = base64("correct-horse");
  const json = JSON.stringify({ kind: "Secret", data: { password } });
  for (const value of [json, sample("secret").subarray(0, -40), sample("secret")]) {
    await put(key, value);
  }
  const response = page.waitForResponse("**/api/key");
  await page.goto(clusterUrl + keys("/cluster/", key));
  const { events } = await (await response).json();
  expect(events.map((it: { value: string }) => it.value)).toEqual(["", "", ""]);
  expect(JSON.stringify(events)).not.toContain(password);
  await expect(page.locator("#value pre")).toContainText("password: (hidden)");
  await expect(page.getByRole("button", { name: "Download" })).toBeDisabled();
  await page.screenshot({ path: scratch("hidden.png") });

  await press(page, "Show secret");
  await expect(page.locator("#value pre")).toContainText(password);
  await expect(page.locator("#history li").last()).toContainText(password);
  await press(page, "Hide secret");
  await expect(page.locator("#value pre")).toContainText("password: (hidden)");
  await gateway("kv/deleterange", { key: base64(key) });
  await expect(page.locator("#history h4").first()).toHaveText("Deleted");
  await page.reload();
  await expect(page.locator("#history h4")).toHaveCount(4);
  expect(await page.content()).not.toContain(password);
  await press(page, "Show secret");
  await expect(page.locator("#history")).toContainText(password);
});

test("a diff shows changes late in a long line", async ({ page, clusterUrl }) => {
  const words = Array.from({ length: 5_000 }, (_, number) => `w${number}`).join(" ");
  await put("long/line", words);
  await put("long/line", words.replace("w2500", "middle").replace("w4990", "late"));
  await page.goto(clusterUrl + keys("long/", "long/line"));
  const newest = page.locator("#history li").first();
  await expect(newest.locator("mark")).toHaveText(["w2500", "w4990", "middle", "late"]);
  expect((await newest.innerText()).length).toBeLessThan(2_000);
});

test("a history continues across deletions, and omits nothing", async ({ page, clusterUrl }) => {
  const key = `lives/${"long-name-".repeat(10)}`;
  const remove = () => gateway("kv/deleterange", { key: base64(key) });
  const long = Array.from({ length: 200 }, (_, number) => `line ${number}`).join("\n");
  await put(key, long);
  await page.setViewportSize({ width: 390, height: 800 });
  await page.goto(clusterUrl + keys("lives/", key));
  const titles = page.locator("#history h4");
  await expect(titles).toHaveText(["Created"]);
  expect((await page.locator("#facts h2").boundingBox())!.width).toBeGreaterThan(350);

  // The page polls too slowly to see most of these states.
  await remove();
  await put(key, "brief");
  await remove();
  await put(key, '{"a":1}');
  await put(key, '{"a": 1}');
  const all = ["Version 2", "Created", "Deleted", "Created", "Deleted", "Created"];
  await expect(titles).toHaveText(all);
  const newest = page.locator("#history li").first();
  await expect(newest).toContainText("Only white space has changed");
  await expect(newest.locator(".removed, .added")).toHaveText(['{"a":1}', '{"a": 1}']);

  await page.click("#theme");
  await page.reload();
  await expect(page.locator("html")).toHaveAttribute("data-theme", "dark");
  await expect(titles).toHaveText(all);
  const oldest = page.locator("#history li").last();
  await press(page, "140 more lines");
  await expect(oldest.locator(".added")).toHaveCount(200);
  await oldest.getByRole("button", { name: "Show value" }).click();
  const download = page.waitForEvent("download");
  await oldest.getByRole("button", { name: "Download" }).click();
  expect(readFileSync(await (await download).path(), "utf8")).toBe(long);
});

test("a value is downloaded exactly, and is not read at each poll", async ({
  page,
  clusterUrl,
}) => {
  const value = Buffer.alloc(1_400_000, Buffer.from([0, 0xff, 13, 10, 7]));
  await put("files/blob.bin", value, (await gateway("lease/grant", { TTL: 3600 })).ID);
  // The servers' count of sent bytes includes the metrics, which the page would read every second.
  await page.route("**/api/cluster", (route) => route.fulfill({ json: { error: "not polled" } }));
  await page.goto(clusterUrl + keys("files/", "files/blob.bin"));
  const download = page.waitForEvent("download");
  await press(page, "Download");
  expect((await download).suggestedFilename()).toBe("blob.bin");
  expect(readFileSync(await (await download).path()).equals(value)).toBe(true);

  const sentBytes = async () => {
    let sum = 0;
    for (const server of [1, 2, 3]) {
      const metrics = await (await fetch(`http://${endpoint(server)}/metrics`)).text();
      sum += Number(/^etcd_network_client_grpc_sent_bytes_total (\S+)/m.exec(metrics)![1]);
    }
    return sum;
  };
  const before = await sentBytes();
  expect(before).toBeGreaterThan(value.length);
  for (let count = 0; count < 2; count++) await page.waitForResponse("**/api/key");
  expect((await sentBytes()) - before).toBeLessThan(value.length);
  await expect(page.locator("#facts")).toContainText("of 3600 s left");
});

test("text keeps its line ends, and a draft is not lost unasked", async ({ page, start }) => {
  const ui = start("ui --write", ENDPOINTS);
  await put("text/dos", "one\r\ntwo\r\n");
  await put("text/mixed", "a\r\nb\nc\rd\ne");
  await page.goto((await printed(ui)) + keys("text/"));
  for (const [name, shown, typed, expected] of [
    ["dos", "one\ntwo\n", "one\nnew\n2\n", "one\r\nnew\r\n2\r\n"],
    ["mixed", "a\nb\nc\nd\ne", "B\nc\nd\ne\nf", "B\r\nc\rd\ne\r\nf"],
  ]) {
    await row(page, name).click();
    await expect(page.locator("#facts h2")).toHaveText(`text/${name}`);
    await press(page, "Edit");
    await expect(page.locator("#editor-value")).toHaveValue(shown);
    await page.fill("#editor-value", typed);
    await press(page, "Save");
    await expect(page.locator("#editor")).toBeHidden();
    expect(atob((await stored(`text/${name}`)).value)).toBe(expected);
  }

  await press(page, "Edit");
  await page.locator("#editor-value").evaluate((input: HTMLTextAreaElement) => {
    input.value = `${"x".repeat(99)}\n`.repeat(17_000);
  });
  await press(page, "Save");
  await expect(page.locator("#editor-problem")).toContainText(/^Not saved: .* max-request-bytes/);
  await page.fill("#editor-value", "draft");
  const url = page.url();
  for (const leave of [
    () => press(page, "Cancel"),
    () => press(page, "New key"),
    () => row(page, "dos").click(),
    () => page.evaluate(() => history.back()),
    () => page.evaluate(() => void setTimeout(() => location.reload())),
  ]) {
    await Promise.all([page.waitForEvent("dialog").then((dialog) => dialog.dismiss()), leave()]);
    await expect(page.locator("#editor-value")).toBeVisible();
    await expect(page.locator("#editor-value")).toHaveValue("draft");
    await expect.poll(() => page.evaluate(() => location.href)).toBe(url);
  }
  await page.screenshot({ path: scratch("draft.png") });
  page.once("dialog", (dialog) => void dialog.accept());
  await row(page, "dos").click();
  await expect(page.locator("#editor")).toBeHidden();
  await page.goto("about:blank");
  await interrupt(ui);
});

test("a key that is created again keeps its lease", async ({ page, start }) => {
  const lease = await gateway("lease/grant", { TTL: 3600 });
  const ui = start("ui --write", ENDPOINTS);
  await put("again/key", "first", lease.ID);
  await page.goto((await printed(ui)) + keys("again/", "again/key"));
  await press(page, "Edit");
  await page.fill("#editor-value", "draft");
  await gateway("kv/deleterange", { key: base64("again/key") });
  await press(page, "Save");
  await press(page, "Create again");
  await expect(page.locator("#editor")).toBeHidden();
  expect(await stored("again/key")).toMatchObject({ value: base64("draft"), lease: lease.ID });
  await page.goto("about:blank");
  await interrupt(ui);
});
