// Checks the Keys tab while the cluster has no quorum. Each test ends with all servers running.

import { type Route, expect } from "@playwright/test";
import { scratch } from "../fixtures";
import {
  ENDPOINTS,
  base64,
  gateway,
  inject,
  keys,
  press,
  printed,
  put,
  row,
  test,
} from "./cluster";

test("without a quorum, old data is marked and a save keeps its draft", async ({
  page,
  context,
  start,
}) => {
  await put("outage/folder/key", "old");
  const url = await printed(start("ui --write", ENDPOINTS));
  const searching = await context.newPage();
  await searching.goto(`${url}${keys("outage/", "outage/folder/key")}&find=${base64("key")}`);
  await expect(searching.locator("#matches .row")).toHaveCount(1);
  await page.goto(url + keys("outage/"));
  await expect(row(page, "folder/")).toBeVisible();
  await press(page, "New key");
  await page.fill("#editor-key", "outage/new-key");
  await page.fill("#editor-value", "draft");

  inject("pause 2", "pause 3");
  try {
    // Hold the request, so that it cannot time out during the checks of the running save.
    const held = new Promise<Route>((hold) => void page.route("**/api/write", hold, { times: 1 }));
    await press(page, "Create");
    await expect(page.locator("#editor-progress")).toHaveText("Saving…");
    for (const id of ["create", "editor-save", "editor-cancel"]) {
      await expect(page.locator(`#${id}`)).toBeDisabled();
    }
    await expect(page.locator("#editor-value")).not.toBeEditable();
    await (await held).continue();
    await expect(page.locator("#editor-problem")).toContainText(/not confirmed|Not saved/);
    await expect(page.locator("#editor-value")).toHaveValue("draft");
    await expect(page.locator("#tree .total")).toContainText("possibly stale");
    await expect(searching.locator("#matches .total")).toContainText("possibly stale");
    await expect(searching.locator("#facts")).toContainText("possibly stale");
    await page.screenshot({ path: scratch("stale.png") });
  } finally {
    inject("resume 2", "resume 3");
  }

  await expect(page.locator("#tree .stale")).toHaveCount(0);
  // This succeeds whether or not the first attempt has taken effect.
  await press(page, "Create");
  await expect(page.locator("#value pre")).toHaveText("draft");
  await expect(searching.locator("#matches .row")).toHaveCount(2);
  await expect(searching.locator(".stale")).toHaveCount(0);
  await expect(page.locator(".stale")).toHaveCount(0);
});

test("a folder opened without a quorum is marked, and history survives a restart @nightly", async ({
  page,
  clusterUrl,
}) => {
  await put("restart/folder/key", "");
  await put("restart/gone", "last words");
  await gateway("kv/deleterange", { key: base64("restart/gone") });
  await page.goto(clusterUrl + keys("restart/"));
  await expect(row(page, "folder/")).toBeVisible();
  inject("kill 2", "kill 3");
  try {
    await expect(page.locator("#tree .total")).toContainText("no quorum, possibly stale");
    await row(page, "folder/").click();
    await expect(row(page, "folder/")).toContainText("stale?");
    inject("kill 1");
    await expect(page.locator("#tree .total")).toContainText(/read at .*, possibly stale/);
    await page.screenshot({ path: scratch("unreachable.png") });
  } finally {
    inject("restart all");
  }
  await expect(page.locator("#tree :is(.stale, .bad)")).toHaveCount(0);
  await page.goto(clusterUrl + keys("restart/", "restart/gone"));
  await expect(page.locator("#history h4")).toHaveText(["Deleted", "Created"]);
  await expect(page.locator("#history")).toContainText("last words");
});
