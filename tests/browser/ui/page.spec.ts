// Checks the page of `kvraft ui` against real servers. The tests that disturb them come last.

import { get } from "node:http";
import { expect, type Page } from "@playwright/test";
import { interrupt, kvraft, scratch } from "../fixtures";
import {
  ENDPOINTS,
  base64,
  endpoint,
  gateway,
  keys,
  press,
  printed,
  put,
  row,
  stored,
  test,
} from "./cluster";
import "./values";
import "./outages";

/** Writes while it waits, because only new syncs replace those that a busy disk has made slow. */
const becomesHealthy = (page: Page) =>
  expect(async () => {
    await put("tick", "");
    await expect(page.locator("#health")).toHaveText("healthy", { timeout: 500 });
  }).toPass({ intervals: [0] });

test("a request needs the token, a loopback host and the same origin", async ({ clusterUrl }) => {
  const status = (url: string, headers = {}) =>
    new Promise((done) => get(url, { headers }, (response) => done(response.resume().statusCode)));
  expect(await status(clusterUrl)).toBe(200);
  for (const path of ["/", "/main.js", "/api/cluster", "/wrong/"]) {
    expect(await status(new URL(path, clusterUrl).href), path).toBe(403);
  }
  expect(await status(clusterUrl, { host: "other.example" })).toBe(403);
  expect(await status(clusterUrl, { origin: "http://other.example" })).toBe(403);

  const body = JSON.stringify({ key: base64("forbidden"), expected: 0, action: { put: "" } });
  const response = await fetch(`${clusterUrl}api/write`, { method: "POST", body });
  expect((await response.json()).error).toContain("read-only");
  expect(await stored("forbidden")).toBeUndefined();
});

test("the tree counts and pages, and a key's history is live", async ({ page, clusterUrl }) => {
  const job = (number: number) => ({ request_put: { key: base64(`app/jobs/${1000 + number}`) } });
  await gateway("kv/txn", { success: Array.from({ length: 120 }, (_, number) => job(number)) });
  await put("app/limits", '{"id":12345678901234567890,"max":1}');
  await page.goto(clusterUrl + keys("app/"));
  await expect(page.locator("#tree .row")).toHaveText(["jobs/120", "limits"]);
  await press(page, "jobs/ 120");
  await press(page, "Next page");
  await expect(page.locator("#tree ul ul .row")).toHaveCount(20);
  await row(page, "limits").click();
  await expect(page.locator("#value pre")).toContainText('"id": 12345678901234567890');
  await expect(page.getByRole("button", { name: /Edit|Delete|New key/ })).toHaveCount(0);

  const lease = await gateway("lease/grant", { TTL: 3600, ID: 255 });
  await put("app/limits", '{"id":12345678901234567890,"max":2}', lease.ID);
  await put("app/jobs/new", "");
  await expect(row(page, "jobs/")).toHaveText("jobs/121");
  const newest = page.locator("#history li").first();
  await expect(newest.locator(".removed, .added")).toHaveText(['"max": 1', '"max": 2']);
  await expect(page.locator("#facts")).toContainText(/Lease0+ff, \d+ s of 3600 s left/);
  await expect(page.locator("#facts")).toContainText("Last writer127.0.0.1");

  for (const width of [1440, 390]) {
    await page.setViewportSize({ width, height: 900 });
    for (const tab of ["cluster", "keys"]) {
      await page.click(`#tab-${tab}`);
      await expect(page.locator(`#${tab} dd`).first()).toBeVisible();
      const overflow = page.locator(`#${tab}`).evaluate((main) => main.scrollWidth - innerWidth);
      expect(await overflow).toBeLessThanOrEqual(0);
      await page.screenshot({ path: scratch(`${tab}-${width}.png`), fullPage: true });
    }
  }

  await gateway("kv/deleterange", { key: base64("app/limits") });
  await expect(page.locator("#history h4")).toHaveText(["Deleted", "Version 2", "Created"]);
  await page.reload();
  await expect(page.locator("#history h4")).toHaveText(["Deleted", "Version 2", "Created"]);
});

test("hostile keys and values stay text", async ({ page, clusterUrl }) => {
  const markup = `"'><img src=x onerror=alert(1)><script>alert(2)<`;
  /** Each key, its value, and how the page must show the two. */
  const cases: [Buffer | string, Buffer | string, string, string][] = [
    ["\0\n", "a\x1b[2Jb", "\\x00\\x0a", "a\\x1b[2Jb"],
    [markup, `${markup}/script>`, markup, `${markup}/script>`],
    ["#?&=%00+", "[".repeat(9) + "]", "#?&=%00+", "[".repeat(9) + "]"],
    ["__proto__", "javascript:alert(3)", "__proto__", "javascript:alert(3)"],
    ["x".repeat(9_000), "y".repeat(200_000), `${"x".repeat(200)}…`, "y".repeat(50_000)],
    ["\u202egnp.exe", "\u202eab", "\\u{202e}gnp.exe", "\\u{202e}ab"],
    [Buffer.from([0xff, 0x41]), Buffer.from([0, 0xfe, 0x3c]), "\\xffA", "0000 00 fe 3c ..<"],
  ];
  for (const [key, value] of cases) {
    await put(Buffer.concat([Buffer.from("odd/"), Buffer.from(key)]), value);
  }
  await page.goto(clusterUrl + keys("odd/"));
  const rows = page.locator("#tree .row");
  await expect(rows).toHaveText(cases.map(([, , key]) => key));
  for (const [index, [, , , value]] of cases.entries()) {
    await rows.nth(index).click();
    await expect(page.locator("#value pre")).toHaveText(value);
    await expect(page.locator("main :is(img, script)")).toHaveCount(0);
    expect(await page.evaluate(() => document.body.scrollWidth - innerWidth)).toBe(0);
  }
});

test("an edit keeps the lease, and never overwrites an unseen change", async ({ page, start }) => {
  const ui = start("ui --write", ENDPOINTS);
  await page.goto((await printed(ui)) + keys("edit/"));
  await press(page, "New key");
  await page.fill("#editor-key", "edit/ü");
  await page.fill("#editor-value", "first");
  await press(page, "Create");
  await expect(page.locator("#value pre")).toHaveText("first");

  await press(page, "Edit");
  await page.fill("#editor-value", "mine");
  const lease = await gateway("lease/grant", { TTL: 3600 });
  await put("edit/ü", "theirs", lease.ID);
  await expect(page.locator("#history")).toContainText("theirs");
  await press(page, "Save");
  await expect(page.locator("#editor-problem")).toContainText("Not saved: the key was changed");
  expect((await stored("edit/ü")).value).toBe(base64("theirs"));
  await press(page, /^Overwrite/);
  await expect(page.locator("#value pre")).toHaveText("mine");
  expect(await stored("edit/ü")).toMatchObject({ value: base64("mine"), lease: lease.ID });

  page.once("dialog", (dialog) => void dialog.accept());
  await press(page, "Delete");
  await expect(page.locator("#facts")).toContainText("This key has been deleted");
  await page.goto("about:blank");
  await interrupt(ui);
});

test("an expired key becomes permanent only on request", async ({ page, start }) => {
  const lease = await gateway("lease/grant", { TTL: 3600 });
  const ui = start("ui --write", ENDPOINTS);
  await put("expiring/key", "first", lease.ID);
  await page.goto((await printed(ui)) + keys("expiring/"));
  await row(page, "key").click();
  await press(page, "Edit");
  await gateway("lease/revoke", { ID: lease.ID });
  await press(page, "Save");
  await press(page, "Create again");
  await expect(page.locator("#editor-problem")).toContainText(/lease \w+ has ended/);
  await page.screenshot({ path: scratch("lease-ended.png") });
  expect(await stored("expiring/key")).toBeUndefined();
  await press(page, "Create as a permanent key");
  await expect(page.locator("#editor")).toBeHidden();
  expect((await stored("expiring/key")).value).toBe(base64("first"));
  await page.goto("about:blank");
  await interrupt(ui);
});

test("the page survives the kill of its only endpoint, the leader", async ({ page, start }) => {
  const { leader } = await gateway("maintenance/status", {});
  await page.goto(await printed(start("ui --endpoints", endpoint(Number(leader)))));
  const card = page.getByRole("article", { name: `server-${leader}` });
  const health = page.locator("#health");
  await becomesHealthy(page);
  await expect(page.locator("#latency")).toContainText("metrics=extensive");
  const faults: unknown[] = [];
  page.on("request", (it) => it.url().endsWith("/fault") && faults.push(it.postDataJSON()));
  await page.getByRole("button", { name: "Kill the leader" }).dblclick({ delay: 100 });
  await expect(card.locator(".role")).toHaveText("down");
  await expect(page.locator(".role", { hasText: /^leader$/ })).toHaveCount(1);
  await expect(health).toHaveText(`member down: server-${leader}`);
  expect(faults).toEqual([`kill ${leader}`]);
  await expect(page.locator("#cluster")).not.toContainText("https://");
  await expect(page.locator("#throughput text.election").first()).toContainText("leads term");

  // The sampling of `top` needs many requests.
  await expect(async () => {
    kvraft("bench put --duration 200ms --clients 4 --endpoints", endpoint((leader % 3) + 1));
    await expect(page.locator("#busiest-clients")).toContainText("127.0.0.1", { timeout: 1500 });
    await expect(page.locator("#latency .legend")).toContainText("disk sync", { timeout: 1500 });
  }).toPass();
  await expect(card).toContainText(/Lag[\d\u202f]+ entries/);
  await page.click("#tab-keys");
  await expect(page.locator("#tree .total")).toContainText("keys at revision");
  await page.click("#tab-cluster");

  await card.getByRole("button", { name: "Restart" }).click();
  await becomesHealthy(page);
  await card.getByRole("button", { name: "Partition" }).click();
  await expect(card).toContainText("cut off from");
  await expect(card.locator(".role")).toHaveText("no leader");
  await press(page, "Heal partitions");
  await becomesHealthy(page);
});

test("findings name the member, the cause and the next command", async ({ page, clusterUrl }) => {
  const inject = async (fault: string) => {
    const options = { method: "POST", body: JSON.stringify(fault) };
    expect(await (await fetch(`${clusterUrl}api/fault`, options)).json()).not.toHaveProperty(
      "error",
    );
  };
  const finding = (kind: string) => page.locator(`#findings [data-kind=${kind}]`);
  const card = page.getByRole("article", { name: "server-3" });
  await page.goto(clusterUrl);
  await becomesHealthy(page);
  await expect(page.locator("#findings")).toBeHidden();
  await expect(async () => {
    await put("synced", "");
    await expect(card).toContainText(/Disk sync[\d.]+ ms/, { timeout: 200 });
  }).toPass({ intervals: [0] });

  kvraft("move-leader server-1 --command-timeout=60s", ENDPOINTS);
  await inject("lag s1 s3 200ms");
  await inject("lag s2 s3 200ms");
  await expect(page.locator("#health")).toHaveText("slow link: server-3");
  await expect(finding("slow-link")).toContainText("server-3 has slow links");
  await expect(card).toContainText(/Round trip\d{3} ms to the leader.*slow link/);
  await page.screenshot({ path: scratch("slow-link.png") });
  await inject("heal");

  await inject("kill 3");
  await expect(finding("no-fault-tolerance")).toBeVisible();
  await page.setViewportSize({ width: 390, height: 900 });
  expect(await page.locator("#cluster").evaluate((main) => main.scrollWidth)).toBe(390);
  await page.screenshot({ path: scratch("member-down-390.png") });
  await page.setViewportSize({ width: 1440, height: 900 });

  await inject("kill 2");
  await expect(page.locator("#figures")).toContainText("LeadernoneTerm");
  await expect(page.locator("#figures")).toContainText("Voters up1 of 3");
  await expect(page.locator("#health")).toHaveText("no quorum: server-2, server-3");
  await page.screenshot({ path: scratch("no-quorum.png") });
  const command = await finding("no-quorum").locator("code").last().innerText();
  kvraft(command.replace(/^kvraft /, ""));
  await becomesHealthy(page);
});

test("the page has only its user's permissions", async ({ page, start, clusterUrl }) => {
  await put("team/plan", "shared");
  await put("private/plan", "secret");
  for (const command of [
    "user add root:secret",
    "user grant-role root root",
    "role add team",
    "role grant-permission team read team/ --prefix",
    "user add alice:secret",
    "user grant-role alice team",
    "auth enable",
  ]) {
    kvraft(command, ENDPOINTS, "--command-timeout=60s");
  }
  await page.goto(`${clusterUrl}#keys`);
  await expect(page.locator("#tree")).toContainText("log in with");

  const url = await printed(start("ui --write --user alice:secret", ENDPOINTS));
  await page.goto(url + keys("", "private/plan"));
  await expect(page.locator("#facts")).toContainText("permission denied");
  await row(page, "team/").click();
  await row(page, "plan").click();
  await press(page, "Edit");
  await press(page, "Save");
  await expect(page.locator("#editor-problem")).toContainText("Not saved: permission denied");

  await page.click("#tab-cluster");
  await press(page, "Kill the leader");
  await expect(page.locator("#fault-result")).toHaveText(/^Injected: kill \d$/);
});
