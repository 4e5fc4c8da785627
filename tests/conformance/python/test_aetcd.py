"""aetcd, a client for asyncio."""

import asyncio
import hashlib
import io
import itertools

import aetcd
import pytest
import pytest_asyncio
from aetcd.rtypes import EventKind

PATIENCE_SECONDS = 30


@pytest_asyncio.fixture
async def clients(servers, user):
    """A client of each server, and an empty store."""
    clients = [aetcd.Client(*server, *user, timeout=PATIENCE_SECONDS) for server in servers]
    await clients[0].delete_range(b"\0", b"\0")
    yield clients
    for client in clients:
        await client.close()


@pytest.fixture
def client(clients):
    """A client, and an empty store."""
    return clients[0]


def keys(pairs):
    """Lists the keys of an answer."""
    return b" ".join(pair.key for pair in pairs).decode()


async def test_any_server_reads_what_another_has_written(clients):
    """Reads are linearizable."""
    for number, (writer, reader) in enumerate(itertools.permutations(clients, 2)):
        value = str(number).encode()
        written = await writer.put(b"a", value)
        found = await reader.get(b"a")
        assert (found.value, found.mod_revision) == (value, written.header.revision)


async def test_keys_are_written_and_deleted(client):
    """Puts, gets and deletes, with what was there before."""
    assert await client.get(b"a") is None
    assert not (await client.put(b"a", b"1", prev_kv=True)).prev_kv.key
    assert (await client.put(b"a", b"2", prev_kv=True)).prev_kv.value == b"1"
    assert not await client.replace(b"a", b"1", b"3")
    assert await client.replace(b"a", b"2", b"3")
    found = await client.get(b"a", serializable=True)
    assert (found.value, found.version, found.lease) == (b"3", 3, 0)
    assert (await client.delete(b"a", prev_kv=True)).prev_kv.value == b"3"
    assert await client.delete(b"a") is None


async def test_ranges_are_sorted(client):
    """Every order that the client knows, and the end of a range."""
    for key, value in [(b"r/b", b"1"), (b"r/a", b"3"), (b"r/c", b"2"), (b"s", b"4")]:
        await client.put(key, value)
    await client.put(b"r/b", b"1")
    assert keys(await client.get_all()) == "r/a r/b r/c s"
    assert keys(await client.get_range(b"r/b", b"s")) == "r/b r/c"
    for target, expected in {
        "key": "r/a r/b r/c",
        "value": "r/b r/c r/a",
        "create": "r/b r/a r/c",
        "mod": "r/a r/c r/b",
    }.items():
        ascending = await client.get_prefix(b"r/", "ascend", target)
        descending = await client.get_prefix(b"r/", "descend", target)
        assert keys(ascending) == expected
        assert keys(descending) == " ".join(reversed(expected.split()))
    assert keys(await client.get_prefix(b"r/", "descend", "version")).startswith("r/b")
    bare = await client.get_prefix(b"r/", keys_only=True)
    assert (bare.count, [pair.value for pair in bare]) == (3, [b"", b"", b""])
    deleted = await client.delete_range(b"r/b", b"r/c", prev_kv=True)
    assert (deleted.deleted, keys(deleted)) == (1, "r/b")
    assert (await client.delete_prefix(b"r/")).deleted == 2


async def test_transactions_choose_a_branch(client):
    """Every comparison and every operation, one transaction in another among them."""
    t = client.transactions
    await client.put(b"a", b"1")
    revision = (await client.get(b"a")).mod_revision
    conditions = [
        t.value(b"a") == b"1",
        t.version(b"a") < 2,
        t.create(b"a") == revision,
        t.mod(b"a") > revision - 1,
        t.value(b"a") != b"2",
    ]
    inner = t.txn(compare=[t.version(b"b") > 0], success=[t.get(b"b")], failure=[t.get(b"a")])
    operations = [t.put(b"b", b"2", prev_kv=True), t.get(b"a"), inner, t.delete(b"c")]
    succeeded, answers = await client.transaction(conditions, operations, [])
    assert succeeded
    assert answers[0].response_put.header.revision == revision + 1
    assert answers[1][0][0] == b"1"
    # All conditions are judged before the first operation.
    assert answers[2].response_txn.responses[0].response_range.kvs[0].value == b"1"
    assert answers[3].response_delete_range.deleted == 0
    succeeded, answers = await client.transaction([t.version(b"a") == 0], [], [t.get(b"b")])
    assert (succeeded, answers[0][0][0]) == (False, b"2")


async def test_leases_keep_keys(clients):
    """A lease is refreshed and revoked, and its keys go with it."""
    lease = await clients[0].lease(60)
    await clients[0].put(b"a", b"1", lease=lease)
    await clients[0].put(b"b", b"1", lease=lease.id)
    assert sorted(await lease.keys()) == [b"a", b"b"]
    assert await lease.granted_ttl() == 60
    assert 0 < await lease.remaining_ttl() <= 60
    for client in clients:
        assert (await client.refresh_lease(lease.id)).TTL == 60
    await lease.revoke()
    assert not await clients[0].get_all()
    assert (await lease.refresh()).TTL == 0
    assert await lease.remaining_ttl() == -1
    chosen = await clients[0].lease(60, lease_id=77)
    assert chosen.id == 77
    with pytest.raises(aetcd.DuplicateLeaseError):
        await clients[0].lease(60, lease_id=77)
    await chosen.revoke()


async def test_keys_of_a_forgotten_lease_go(clients):
    """Whoever watches is told."""
    lease = await clients[0].lease(2)
    written = await clients[0].put(b"a", b"1", lease=lease)
    since = written.header.revision + 1
    event = await clients[1].watch_once(b"a", timeout=PATIENCE_SECONDS, start_revision=since)
    assert event.kind == EventKind.DELETE


async def test_locks_have_one_holder(clients):
    """Who comes second waits until the first lets go."""
    held, wanted = clients[0].lock(b"door"), clients[1].lock(b"door")
    async with held:
        assert await held.is_acquired()
        refreshed = await held.refresh()
        assert refreshed.TTL == 60
        assert not await wanted.acquire(timeout=0)
        assert not await wanted.release()
        waiting = asyncio.create_task(wanted.acquire(timeout=PATIENCE_SECONDS))
    assert await waiting
    assert await wanted.is_acquired()
    assert await wanted.release()


async def test_watches_see_each_event_in_order(clients):
    """Several watches share a stream, and each has its own events."""
    for client in clients:
        # Afterwards this server has what was written to others.
        await client.get(b"a")
        all_events = await client.watch_prefix(b"a", prev_kv=True)
        deletions = await client.watch(b"ab", kind=EventKind.DELETE)
        await client.put(b"a", b"1")
        await client.put(b"ab", b"2")
        await client.delete(b"ab")
        events = aiter(all_events)
        seen = [await anext(events) for _ in range(3)]
        expected = [("PUT", b"a", b"1"), ("PUT", b"ab", b"2"), ("DELETE", b"ab", b"")]
        assert [(event.kind, event.kv.key, event.kv.value) for event in seen] == expected
        assert seen[2].prev_kv.value == b"2"
        assert (await anext(aiter(deletions))).kind == EventKind.DELETE
        await all_events.cancel()
        await deletions.cancel()


async def test_watches_begin_in_the_past(clients):
    """What was compacted since cannot be seen any more."""
    first = (await clients[0].put(b"a", b"1")).header.revision
    last = (await clients[0].put(b"a", b"2")).header.revision
    watch = await clients[1].watch_prefix(b"a", start_revision=first)
    events = aiter(watch)
    assert [(await anext(events)).kv.value for _ in range(2)] == [b"1", b"2"]
    await watch.cancel()
    event = await clients[2].watch_prefix_once(b"a", start_revision=last)
    assert event.kv.value == b"2"
    with pytest.raises(aetcd.WatchTimeoutError):
        await clients[2].watch_once(b"b", timeout=0.1)
    await clients[0].compact(last, physical=True)
    watch = await clients[0].watch(b"a", start_revision=first)
    with pytest.raises(aetcd.RevisionCompactedError) as refused:
        await anext(aiter(watch))
    assert refused.value.compacted_revision == last


async def test_members_are_added_and_removed(clients):
    """A member that never starts does no harm to three that run."""
    names = [{member.name async for member in client.members()} for client in clients]
    assert len(names[0]) == len(clients)
    assert names[0] == names[1] == names[2]
    added = await clients[1].add_member(["http://127.0.0.1:1"])
    assert added.peer_urls == ["http://127.0.0.1:1"]
    await added.update(["http://127.0.0.1:2"])
    listed = {member.id: member async for member in clients[1].members()}
    assert listed[added.id].peer_urls == ["http://127.0.0.1:2"]
    await added.remove()
    assert added.id not in {member.id async for member in clients[1].members()}


async def test_maintenance(clients, user):
    """Status, hash, alarms and defragmentation."""
    statuses = [await client.status() for client in clients]
    assert len({status.leader.id for status in statuses}) == 1
    assert all(status.db_size > 0 and status.raft_term > 0 for status in statuses)
    if user == (None, None):
        # The client asks for it without its token.
        assert await clients[0].hash() > 0
    assert [alarm async for alarm in clients[0].list_alarms()] == []
    assert await clients[0].disarm_alarm() == []
    await clients[0].defragment()


async def test_snapshots_are_whole(client):
    """They end with the hash of all before."""
    await client.put(b"a", b"1")
    file = io.BytesIO()
    await client.snapshot(file)
    content, checksum = file.getvalue()[:-32], file.getvalue()[-32:]
    assert hashlib.sha256(content).digest() == checksum


async def test_errors_have_their_kind(client):
    """The client knows them by code and text."""
    with pytest.raises(aetcd.InvalidArgumentError, match="etcdserver: key is not provided"):
        await client.put(b"", b"1")
    with pytest.raises(aetcd.ClientError, match="etcdserver: requested lease not found"):
        await client.put(b"a", b"1", lease=4711)


async def test_alarms(clients):
    """A raised alarm is listed by every server, and rejects puts until it is disarmed."""
    member = (await clients[0].status()).leader.id
    for member_id in [0, member]:
        (raised,) = await clients[0].create_alarm(member_id)
        try:
            assert (raised.member_id, raised.alarm_type) == (member_id, aetcd.rpc.NOSPACE)
            for client in clients:
                assert [alarm.member_id async for alarm in client.list_alarms()] == [member_id]
            with pytest.raises(aetcd.ClientError, match="database space exceeded"):
                await clients[1].put(b"a", b"1")
        finally:
            disarmed = await clients[1].disarm_alarm(member_id)
        assert [alarm.member_id for alarm in disarmed] == [member_id]
        assert [alarm async for alarm in clients[0].list_alarms()] == []
        await clients[0].put(b"a", b"1")
