// The client table's program for etcd3. ../table/README.md has the protocol.
// This file is here because it shares the packages of the tests.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createInterface } from "node:readline";

import { Etcd3 } from "etcd3";
import { ConnectionPool } from "etcd3/lib/connection-pool.js";

// The library shuffles its hosts for each call, so that a stream could begin on any
// member. With this switch, it tries them from the last to the first.
ConnectionPool.deterministicOrder = true;

const [endpoints, password] = process.argv.slice(2);
const client = new Etcd3({
  hosts: endpoints.split(",").reverse(),
  auth: password ? { username: "root", password } : undefined,
});

/**
 * @param {string} command
 * @param {string} key
 * @param {number} seconds
 */
async function request(command, key, seconds) {
  const builder = command === "get" ? client.get(key) : client.put(key).value("");
  try {
    await builder.options({ deadline: Date.now() + 1000 * seconds }).exec();
    console.log(`ok ${key}`);
  } catch (error) {
    console.log(`failed ${key} ${JSON.stringify(String(error))}`);
  }
}

/**
 * @param {string} prefix
 * @param {string} member
 */
async function watch(prefix, member) {
  const watcher = client.watch().prefix(prefix).watcher();
  const [created] = await once(watcher, "connected");
  assert.equal(created.header.member_id, member);
  watcher.on("data", ({ events }) => {
    if (events.length === 0) {
      console.log(`empty ${prefix}`);
    }
    events.forEach(({ kv }) => console.log(`event ${prefix} ${kv.mod_revision}`));
  });
  watcher.on("error", (error) => console.log(`ended ${prefix} ${error.message}`));
  console.log(`watching ${prefix}`);
}

/**
 * @param {number} ttl
 * @param {string} member
 */
function keepAlive(ttl, member) {
  const lease = client.lease(ttl);
  lease.once("keepaliveSucceeded", ({ header }) => assert.equal(header.member_id, member));
  lease.on("keepaliveSucceeded", () => console.log("renewed"));
  lease.on("lost", () => console.log("lost"));
}

for await (const line of createInterface({ input: process.stdin })) {
  const [command, first, second] = line.split(" ");
  if (command === "watch") {
    watch(first, second);
  } else if (command === "lease") {
    keepAlive(Number(first), second);
  } else {
    request(command, first, Number(second));
  }
}
client.close();
