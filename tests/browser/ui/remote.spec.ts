// Checks the page of `kvraft ui` against etcd and kvraft, over TLS and with authentication.

import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync } from "node:fs";
import { type AddressInfo, createServer } from "node:net";
import { type Page, expect } from "@playwright/test";
import { KVRAFT, test as base, kvraft, scratch } from "../fixtures";
import { expectSizesOfUsage, keys, press, printed, row } from "./cluster";

/** The commands that start a server with etcd's flags. `cargo xtask browser-tests` builds etcd. */
const SERVERS = { etcd: [process.env.ETCD ?? "etcd"], kvraft: [KVRAFT, "etcd"] };

async function freePorts(count: number) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => (server.address() as AddressInfo).port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

/** Writes `ca.crt`, and `host.crt` and `host.key` for both ends of a connection on loopback. */
function createCertificates() {
  const create = (name: string, ...rest: string[]) => {
    const words = `req -x509 -days 2 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256`;
    const files = `-subj /CN=${name} -out ${name}.crt -keyout ${name}.key`;
    const all = [...`${words} ${files}`.split(" "), ...rest];
    execFileSync("openssl", all, { cwd: scratch(""), stdio: "pipe" });
  };
  mkdirSync(scratch(""), { recursive: true });
  create("ca");
  const extensions = ["subjectAltName=IP:127.0.0.1", "basicConstraints=CA:FALSE"];
  create(
    "host",
    "-CA",
    "ca.crt",
    "-CAkey",
    "ca.key",
    ...extensions.flatMap((it) => ["-addext", it]),
  );
}

/** `flags` connect to one server that requires a client certificate. */
const test = base.extend<{ program: keyof typeof SERVERS; flags: string[] }>({
  program: ["kvraft", { option: true }],
  flags: async ({ program }, use) => {
    createCertificates();
    const [ca, cert, key] = ["ca.crt", "host.crt", "host.key"].map(scratch);
    const [clientPort, peerPort] = await freePorts(2);
    const [client, peer] = [`https://127.0.0.1:${clientPort}`, `http://127.0.0.1:${peerPort}`];
    const [command, ...words] = SERVERS[program];
    words.push(
      ...["--name=sole", `--data-dir=${scratch("data")}`, `--initial-cluster=sole=${peer}`],
      ...[`--listen-client-urls=${client}`, `--advertise-client-urls=${client}`],
      ...[`--listen-peer-urls=${peer}`, `--initial-advertise-peer-urls=${peer}`],
      ...[`--trusted-ca-file=${ca}`, `--cert-file=${cert}`, `--key-file=${key}`],
      ...["--client-cert-auth", "--bcrypt-cost=4", "--metrics=extensive"],
    );
    const server = spawn(command, words, { stdio: "ignore" });
    await once(server, "spawn");
    const flags = [`--endpoints=${client}`, `--cacert=${ca}`, `--cert=${cert}`, `--key=${key}`];
    try {
      await expect(async () => kvraft("put ready yes", ...flags)).toPass({ timeout: 60_000 });
      await use(flags);
    } finally {
      server.kill("SIGKILL");
    }
  },
});

/** Runs kvraft's commands against the test's server. */
type Run = (...commands: string[]) => void;

async function checkCluster(page: Page, program: string, run: Run) {
  const card = page.getByRole("article", { name: "sole" });
  await expect(card).toContainText(new RegExp(`leader.*${program} \\d`));
  await expect(page.getByRole("button", { name: "Kill" })).toHaveCount(0);
  await expect(async () => {
    run("put tick 1");
    await expect(page.locator("#latency .legend")).toContainText("writes", { timeout: 500 });
  }).toPass({ intervals: [0] });
  await expect(page.locator("#latency")).not.toContainText("metrics=extensive");
}

async function checkEditing(page: Page) {
  await page.click("#tab-keys");
  await press(page, "New key");
  await press(page, "Create");
  await expect(page.locator("#editor-problem")).toContainText("the key is empty");
  await page.fill("#editor-key", "app/École");
  await page.fill("#editor-value", "second life");
  await press(page, "Create");
  await expect(page.locator("#value pre")).toHaveText("second life");
  await page.fill("#find", "éCOLE");
  await expect(page.locator("#matches .row")).toHaveText(["app/École"]);
}

async function checkGrants(page: Page, url: string, run: Run) {
  await page.goto(`${url}#keys`);
  await page.fill("#find", "one");
  const grants = page.locator("#matches .grant");
  await expect(grants).toHaveText(["app/*", "from b to before d/2", "from x on"]);
  await grants.last().click();
  await expect(page.locator("#matches .row")).toHaveText(["y/one"]);
  await page.fill("#find", "");
  await press(page, "All keys");
  await press(page, "from b to before d/2");
  await expect(page.locator("#tree .row")).toHaveText(["c", "d/1"]);
  await row(page, "c").click();
  await expect(page.locator("#value pre")).toHaveText("confidential");
  run("role revoke-permission team b d/2 --user root:secret");
  await expect(page.locator("#tree .grant")).toHaveText(["app/*", "from x on"]);
  await expect(page.locator("#facts")).toContainText("permission denied");
  await expect(page.locator("#detail")).not.toContainText("confidential");
}

for (const program of ["etcd", "kvraft"] as const) {
  test.describe(() => {
    test.use({ program });

    const tag = program === "etcd" ? [] : ["@nightly"];
    test(`the page works with ${program} over TLS`, { tag }, async ({ page, start, flags }) => {
      const run: Run = (...commands) => commands.forEach((words) => kvraft(words, ...flags));
      run("put app/École first", "put app/École again", "del app/École", "put junk/a 12345");
      run("del junk/a", "put c confidential", "put d/1 in", "put d/2 out", "put y/one 1");
      const url = await printed(start("ui --write", ...flags));
      await page.goto(url);
      await checkCluster(page, program, run);
      await checkEditing(page);

      const titles = page.locator("#history h4");
      // etcd records no writers, from which the page could tell that the key has existed before.
      if (program === "etcd") await press(page, "Search for earlier versions");
      await expect(titles).toHaveText(["Created", "Deleted", "Version 2", "Created"]);
      await page.goto(url + keys("junk/a"));
      await press(page, "Show the history of this key");
      await expect(titles).toHaveText(["Deleted", "Created"]);
      await page.fill("#prefix", "");
      await expect(row(page, "app/")).toBeVisible();
      await press(page, "Measure sizes");
      await expectSizesOfUsage(page, "", ...flags);

      run("user add root:secret", "user grant-role root root", "role add team");
      for (const range of ["app/ --prefix", "b d/2", "x --from-key"]) {
        run(`role grant-permission team read ${range}`);
      }
      run("user add alice:secret", "user grant-role alice team", "auth enable");
      await checkGrants(page, await printed(start("ui --user alice:secret", ...flags)), run);
    });
  });
}
