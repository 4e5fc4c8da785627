// etcd3, the client of Microsoft for Node: tests that call all that it offers.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { after, beforeEach, test } from "node:test";

import {
  Etcd3,
  EtcdAuthenticationFailedError,
  EtcdLeaseInvalidError,
  EtcdLockFailedError,
  EtcdPermissionDeniedError,
  EtcdRoleExistsError,
  Range,
} from "etcd3";

// etcdctl reads these variables, too.
const { ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_USER } = process.env;
const endpoints = ETCDCTL_ENDPOINTS ?? "127.0.0.1:2379";
// gRPC sends the endpoint's host as the TLS server name, and Node rejects an IP address there.
const hosts = endpoints.replaceAll("127.0.0.1", "localhost").split(",");

const clients = [];

function connect(hosts, user = ETCDCTL_USER) {
  const options = { hosts };
  if (ETCDCTL_CACERT) {
    options.credentials = { rootCertificate: readFileSync(ETCDCTL_CACERT) };
  }
  if (user) {
    const [username, password] = user.split(":");
    options.auth = { username, password };
  }
  const client = new Etcd3(options);
  clients.push(client);
  return client;
}

const client = connect(hosts);

beforeEach(() => client.delete().all());
after(() => clients.forEach((client) => client.close()));

/** Puts a key, and gives the revision of that. */
async function put(key, value) {
  const answer = await client.put(key).value(value);
  return Number(answer.header.revision);
}

/** Gives the next so many events of a watcher, as text. */
async function events(watcher, count) {
  const seen = [];
  while (seen.length < count) {
    const [answer] = await once(watcher, "data");
    for (const { type, kv, prev_kv } of answer.events) {
      seen.push(`${type} ${kv.key}=${kv.value} was ${prev_kv?.value}`);
    }
  }
  return seen;
}

test("any server reads what another has written", async () => {
  const single = hosts.map((host) => connect([host]));
  for (const writer of single) {
    for (const reader of single) {
      const value = `${single.indexOf(writer)}${single.indexOf(reader)}`;
      await writer.put("a").value(value);
      assert.equal(await reader.get("a"), value);
    }
  }
});

test("values are text, numbers, JSON or bytes", async () => {
  assert.equal(await client.get("a"), null);
  assert.equal(await client.get("a").exists(), false);
  await client.put("a").value(42);
  assert.equal(await client.get("a").number(), 42);
  await client.put("a").value('{"b":[1]}');
  assert.deepEqual(await client.get("a").json(), { b: [1] });
  const bytes = Buffer.from([0, 255, 128]);
  await client.put("a").value(bytes);
  assert.deepEqual(await client.get("a").buffer(), bytes);
  const previous = await client.put("a").value("").getPrevious();
  assert.deepEqual(previous.value, bytes);
  assert.equal(await client.get("a").string(), "");
});

test("ranges are sorted, limited and filtered", async () => {
  const first = await put("r/b", "1");
  await put("r/a", "3");
  const last = await put("r/c", "2");
  await put("s", "4");
  const range = () => client.getAll().prefix("r/");
  assert.deepEqual(await client.getAll().keys(), ["r/a", "r/b", "r/c", "s"]);
  assert.deepEqual(await range(), { "r/a": "3", "r/b": "1", "r/c": "2" });
  assert.deepEqual(await range().sort("Key", "Descend").limit(2).keys(), ["r/c", "r/b"]);
  assert.deepEqual(await range().sort("Value", "Ascend").keys(), ["r/b", "r/c", "r/a"]);
  assert.deepEqual(await range().sort("Create", "Ascend").keys(), ["r/b", "r/a", "r/c"]);
  assert.deepEqual(await range().sort("Mod", "Descend").keys(), ["r/c", "r/a", "r/b"]);
  assert.deepEqual(await range().revision(first).numbers(), { "r/b": 1 });
  assert.deepEqual(await range().minModRevision(last).keys(), ["r/c"]);
  assert.deepEqual(await range().maxModRevision(first).keys(), ["r/b"]);
  assert.deepEqual(await range().minCreateRevision(last).keys(), ["r/c"]);
  assert.deepEqual(await range().maxCreateRevision(first).keys(), ["r/b"]);
  assert.equal(await range().serializable(false).count(), 3);
  assert.deepEqual(await client.getAll().inRange({ start: "r/b", end: "s" }).keys(), ["r/b", "r/c"]);
});

test("ranges are deleted", async () => {
  for (const key of ["a", "ab", "b", "c"]) await put(key, key);
  const gone = await client.delete().prefix("a").getPrevious();
  assert.deepEqual(gone.map(({ value }) => value.toString()), ["a", "ab"]);
  assert.equal(Number((await client.delete().key("missing")).deleted), 0);
  assert.equal(Number((await client.delete().inRange({ start: "b", end: "c" })).deleted), 1);
  assert.deepEqual(await client.getAll().keys(), ["c"]);
});

test("transactions choose a branch", async () => {
  const revision = await put("a", "1");
  const transact = (value) =>
    client
      .if("a", "Value", "==", value)
      .and("a", "Version", "<", 2)
      .and("a", "Create", "==", revision)
      .and("a", "Mod", ">", revision - 1)
      .then(client.put("b").value("2"), client.get("a"), client.delete().key("c"))
      .else(client.get("b"))
      .commit();
  const done = await transact("1");
  assert.equal(done.succeeded, true);
  assert.equal(done.responses[1].response_range.kvs[0].value.toString(), "1");
  assert.equal(done.responses[2].response_delete_range.deleted, "0");
  const refused = await transact("3");
  assert.equal(refused.succeeded, false);
  assert.equal(refused.responses[0].response_range.kvs[0].value.toString(), "2");
});

test("software transactions are repeated after a conflict", async () => {
  await put("a", "1");
  let attempts = 0;
  await client.stm().transact(async (transaction) => {
    const value = await transaction.get("a").number();
    attempts += 1;
    if (attempts === 1) await put("a", "10");
    await transaction.put("a").value(value + 1);
  });
  assert.deepEqual([await client.get("a").number(), attempts], [11, 2]);
});

test("namespaces have keys of their own", async () => {
  const inner = client.namespace("user/");
  await inner.put("a").value("1");
  assert.deepEqual(await inner.getAll().keys(), ["a"]);
  assert.deepEqual(await client.getAll().keys(), ["user/a"]);
  await inner.delete().all();
  assert.deepEqual(await client.getAll().keys(), []);
});

test("leases are kept alive and revoked", async () => {
  const lease = client.lease(60, { autoKeepAlive: false });
  const id = await lease.grant();
  await lease.put("a").value("1");
  await client.put("a").ignoreLease().value("2");
  const { TTL, grantedTTL, keys } = await client.leaseClient.leaseTimeToLive({ ID: id, keys: true });
  assert.deepEqual([grantedTTL, keys.map(String)], ["60", ["a"]]);
  assert.ok(0 < Number(TTL) && Number(TTL) <= 60);
  assert.equal((await lease.keepaliveOnce()).TTL, "60");
  const { leases } = await client.leaseClient.leaseLeases();
  assert.ok(leases.some(({ ID }) => ID === id));
  await lease.revoke();
  assert.equal(await client.get("a"), null);
  await assert.rejects(lease.keepaliveOnce(), EtcdLeaseInvalidError);
});

test("a lease that keeps itself alive outlives its time", async () => {
  const lease = client.lease(2);
  await lease.put("a").value("1");
  for (let count = 0; count < 4; count += 1) await once(lease, "keepaliveSucceeded");
  assert.equal(await client.get("a"), "1");
  const lost = once(lease, "lost");
  await client.leaseClient.leaseRevoke({ ID: await lease.grant() });
  const [reason] = await lost;
  assert.ok(reason instanceof EtcdLeaseInvalidError);
});

test("locks have one holder", async () => {
  const held = await client.lock("door").ttl(10).acquire();
  await assert.rejects(client.lock("door").acquire(), EtcdLockFailedError);
  await held.release();
  assert.equal(await client.lock("door").do(() => "done"), "done");
});

test("elections pass on when the leader resigns", async () => {
  const election = client.election("chair", 10);
  const first = await election.campaign("one").wait();
  const observer = await election.observe();
  assert.equal(observer.leader(), "one");
  const second = election.campaign("two");
  const elected = second.wait();
  await second.getCampaignKey();
  const proclaimed = once(observer, "change");
  await first.proclaim("still one");
  assert.deepEqual(await proclaimed, ["still one"]);
  await first.resign();
  await elected;
  assert.equal(await election.leader(), "two");
  await observer.cancel();
  await second.resign();
});

test("watchers see each event in order", async () => {
  const since = (await put("a", "1")) + 1;
  const from = () => client.watch().startRevision(String(since));
  const every = await from().prefix("a").withPreviousKV().create();
  const deletions = await from().key("ab").only("delete").create();
  const seen = events(every, 3);
  const deleted = once(deletions, "delete");
  await put("a", "2");
  await put("ab", "3");
  await client.delete().key("ab");
  assert.deepEqual(await seen, ["Put a=2 was 1", "Put ab=3 was undefined", "Delete ab= was 3"]);
  assert.equal((await deleted)[0].key.toString(), "ab");
  await Promise.all([every.cancel(), deletions.cancel()]);
});

test("a watch of compacted revisions is refused", async () => {
  const first = await put("a", "1");
  const last = await put("a", "2");
  await client.kv.compact({ revision: last, physical: true });
  const watcher = client.watch().key("a").startRevision(String(first)).watcher();
  const [reason] = await once(watcher, "error");
  assert.equal(reason.message, "Watcher canceled: ");
  await assert.rejects(client.get("a").revision(first), /required revision has been compacted/);
});

test("members are listed, added and removed", async () => {
  const { members } = await client.cluster.memberList({ linearizable: true });
  assert.equal(members.length, hosts.length);
  const peerURLs = ["http://127.0.0.1:1"];
  const { member } = await client.cluster.memberAdd({ peerURLs, isLearner: true });
  assert.deepEqual([member.peerURLs, member.isLearner], [peerURLs, true]);
  await assert.rejects(
    client.cluster.memberPromote({ ID: member.ID }),
    /can only promote a learner member which is in sync with leader/,
  );
  await client.cluster.memberUpdate({ ID: member.ID, peerURLs: ["http://127.0.0.1:2"] });
  const answer = await client.cluster.memberRemove({ ID: member.ID });
  assert.deepEqual(answer.members.map(({ ID }) => ID).sort(), members.map(({ ID }) => ID).sort());
});

test("maintenance: status, hash, alarms, another leader", async () => {
  const single = hosts.map((host) => connect([host]).maintenance);
  const statuses = await Promise.all(single.map((server) => server.status()));
  assert.equal(new Set(statuses.map(({ leader }) => leader)).size, 1);
  assert.ok((await single[0].hash()).hash > 0);
  assert.deepEqual((await single[0].alarm({ action: "Get" })).alarms, []);
  await single[0].defragment();
  const leads = statuses.findIndex(({ header, leader }) => header.member_id === leader);
  const next = statuses[(leads + 1) % statuses.length].header.member_id;
  await single[leads].moveLeader({ targetID: next });
  assert.equal((await single[leads].status()).leader, next);
});

test("snapshots are whole", async () => {
  await put("a", "1");
  const blobs = [];
  const stream = await client.maintenance.snapshot();
  stream.on("data", ({ blob }) => blobs.push(blob));
  const end = once(stream, "end");
  if (ETCDCTL_USER) {
    // The client asks for it without its token.
    return assert.rejects(end, /etcdserver: user name is empty/);
  }
  await end;
  // They end with the hash of all before.
  const file = Buffer.concat(blobs);
  const hash = createHash("sha256").update(file.subarray(0, -32)).digest();
  assert.deepEqual(file.subarray(-32), hash);
});

test("users have the rights of their roles", async () => {
  const range = Range.prefix("r/");
  const role = await client.role("reader").create();
  const user = await client.user("mia").create("first");
  try {
    await assert.rejects(client.role("reader").create(), EtcdRoleExistsError);
    await role.grant({ permission: "Read", range });
    assert.deepEqual(await role.permissions(), [{ permission: "Read", range }]);
    await user.setPassword("second");
    await user.addRole(role);
    assert.deepEqual((await user.roles()).map(({ name }) => name), ["reader"]);
    if (ETCDCTL_USER) {
      await put("r/a", "1");
      const hers = connect(hosts, "mia:second");
      assert.equal(await hers.get("r/a"), "1");
      await assert.rejects(hers.put("r/a").value("2"), EtcdPermissionDeniedError);
      await assert.rejects(hers.get("s"), EtcdPermissionDeniedError);
      await assert.rejects(connect(hosts, "mia:first").get("r/a"), EtcdAuthenticationFailedError);
    }
    await user.removeRole(role);
    await role.revoke({ permission: "Read", range });
    assert.deepEqual(await role.permissions(), []);
    assert.ok((await client.getUsers()).some(({ name }) => name === "mia"));
    assert.ok((await client.getRoles()).some(({ name }) => name === "reader"));
  } finally {
    await user.delete();
    await role.delete();
  }
});
