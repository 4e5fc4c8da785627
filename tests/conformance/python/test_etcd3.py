"""etcd3, the oldest client: blocking calls, and callbacks in a thread."""

import hashlib
import io
import itertools
import os
import queue
import threading

import pytest

# What it has generated is too old for a newer protobuf, unless that is in Python, too.
os.environ["PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"] = "python"

import etcd3
import grpc
from etcd3.events import DeleteEvent, PutEvent
from etcd3.exceptions import PreconditionFailedError, RevisionCompactedError, WatchTimedOut

PATIENCE_SECONDS = 30


@pytest.fixture(scope="module")
def connected(servers, user, authority):
    """A client of each server. They stay open: a thread that watches does not bear the end."""
    name, password = user
    options = {"ca_cert": authority, "user": name, "password": password}
    options["timeout"] = PATIENCE_SECONDS
    return [etcd3.client(host, port, **options) for host, port in servers]


@pytest.fixture
def clients(connected):
    """A client of each server, and an empty store."""
    for _, metadata in connected[0].get_all():
        connected[0].delete(metadata.key)
    return connected


@pytest.fixture
def client(clients):
    """A client, and an empty store."""
    return clients[0]


def keys(pairs):
    """Lists the keys of an answer."""
    return b" ".join(metadata.key for _, metadata in pairs).decode()


def test_any_server_reads_what_another_has_written(clients):
    """Reads are linearizable."""
    for number, (writer, reader) in enumerate(itertools.permutations(clients, 2)):
        written = writer.put("a", str(number))
        value, metadata = reader.get("a")
        assert value == str(number).encode()
        assert metadata.mod_revision == written.header.revision


def test_keys_are_written_and_deleted(client):
    """Puts, gets and deletes, with what was there before."""
    assert client.get("a") == (None, None)
    assert client.put_if_not_exists("a", "1")
    assert not client.put_if_not_exists("a", "2")
    assert client.put("a", "2", prev_kv=True).prev_kv.value == b"1"
    assert not client.replace("a", "1", "3")
    assert client.replace("a", "2", "3")
    value, metadata = client.get("a", serializable=True)
    assert (value, metadata.version, metadata.lease_id) == (b"3", 3, 0)
    response = client.delete("a", prev_kv=True, return_response=True)
    assert (response.deleted, response.prev_kvs[0].value) == (1, b"3")
    assert not client.delete("a")


def test_ranges_are_sorted(client):
    """Every order that the client knows, and the end of a range."""
    for key, value in [("r/b", "1"), ("r/a", "3"), ("r/c", "2"), ("s", "4")]:
        client.put(key, value)
    client.put("r/b", "1")
    assert keys(client.get_all()) == "r/a r/b r/c s"
    assert keys(client.get_range("r/b", "s")) == "r/b r/c"
    for target, expected in {
        "key": "r/a r/b r/c",
        "value": "r/b r/c r/a",
        "create": "r/b r/a r/c",
        "mod": "r/a r/c r/b",
    }.items():
        ascending = client.get_prefix("r/", sort_order="ascend", sort_target=target)
        descending = client.get_prefix("r/", sort_order="descend", sort_target=target)
        assert keys(ascending) == expected
        assert keys(descending) == " ".join(reversed(expected.split()))
    assert [value for value, _ in client.get_prefix("r/", keys_only=True)] == [b"", b"", b""]
    assert client.get_prefix_response("r/").count == 3
    assert client.delete_prefix("r/").deleted == 3


def test_transactions_choose_a_branch(client):
    """Every comparison and every operation, one transaction in another among them."""
    t = client.transactions
    revision = client.put("a", "1").header.revision
    conditions = [
        t.value("a") == "1",
        t.version("a") < 2,
        t.create("a") == revision,
        t.mod("a") > revision - 1,
        t.value("a") != "2",
    ]
    inner = t.txn(compare=[t.version("a") > 0], success=[t.get("a")], failure=[])
    operations = [t.put("b", "2", prev_kv=True), t.get("a"), inner, t.delete("c")]
    succeeded, answers = client.transaction(conditions, operations, [])
    assert succeeded
    assert answers[0].response_put.header.revision == revision + 1
    assert answers[1][0][0] == b"1"
    assert answers[2].response_txn.responses[0].response_range.kvs[0].value == b"1"
    assert answers[3].response_delete_range.deleted == 0
    succeeded, answers = client.transaction([t.version("a") == 0], [], [t.get("b")])
    assert (succeeded, answers[0][0][0]) == (False, b"2")


def test_leases_keep_keys(clients):
    """A lease is refreshed and revoked, and its keys go with it."""
    lease = clients[0].lease(60)
    clients[0].put("a", "1", lease=lease)
    clients[0].put_if_not_exists("b", "1", lease=lease.id)
    assert sorted(lease.keys) == [b"a", b"b"]
    assert lease.granted_ttl == 60
    assert 0 < lease.remaining_ttl <= 60
    for client in clients:
        assert [answer.TTL for answer in client.refresh_lease(lease.id)] == [60]
    lease.revoke()
    assert keys(clients[0].get_all()) == ""
    assert [answer.TTL for answer in lease.refresh()] == [0]
    chosen = clients[0].lease(60, lease_id=78)
    with pytest.raises(PreconditionFailedError):
        clients[0].lease(60, lease_id=78)
    chosen.revoke()


def test_locks_have_one_holder(clients):
    """Who comes second waits until the first lets go."""
    held, wanted = clients[0].lock("door"), clients[1].lock("door")
    waiting = threading.Thread(target=wanted.acquire, args=(PATIENCE_SECONDS,))
    with held:
        assert held.is_acquired()
        assert held.refresh()[0].TTL == 60
        assert not wanted.acquire(timeout=0)
        waiting.start()
    waiting.join()
    assert wanted.is_acquired()
    assert wanted.release()
    assert not wanted.release()


def test_callbacks_see_each_event_in_order(clients):
    """Several callbacks share a stream, and each has its own events."""
    for client in clients:
        # Afterwards this server has what was written to others.
        client.get("a")
        every, single = queue.Queue(), queue.Queue()
        ids = [
            client.add_watch_prefix_callback("a", every.put, prev_kv=True),
            client.add_watch_callback("ab", single.put),
        ]
        client.put("a", "1")
        client.put("ab", "2")
        client.delete("ab")
        seen = []
        while len(seen) < 3:
            seen.extend(every.get(timeout=PATIENCE_SECONDS).events)
        assert [type(event) for event in seen] == [PutEvent, PutEvent, DeleteEvent]
        assert [event.key for event in seen] == [b"a", b"ab", b"ab"]
        assert seen[2].prev_value == b"2"
        assert single.get(timeout=PATIENCE_SECONDS).events[0].value == b"2"
        for watch_id in ids:
            client.cancel_watch(watch_id)


def test_watches_begin_in_the_past(clients):
    """What was compacted since cannot be seen any more."""
    first = clients[0].put("a", "1").header.revision
    last = clients[0].put("a", "2").header.revision
    events, cancel = clients[1].watch_prefix("a", start_revision=first)
    assert [next(events).value for _ in range(2)] == [b"1", b"2"]
    cancel()
    assert clients[2].watch_once("a", start_revision=last).value == b"2"
    assert clients[2].watch_prefix_once("a", start_revision=last).value == b"2"
    with pytest.raises(WatchTimedOut):
        clients[2].watch_once("b", timeout=0.1)
    clients[0].compact(last, physical=True)
    events, _ = clients[0].watch("a", start_revision=first)
    with pytest.raises(RevisionCompactedError) as refused:
        next(events)
    assert refused.value.compacted_revision == last


def test_members_are_added_and_removed(clients):
    """A member that never starts does no harm to three that run."""
    names = [{member.name for member in client.members} for client in clients]
    assert len(names[0]) == len(clients)
    assert names[0] == names[1] == names[2]
    added = clients[1].add_member(["http://127.0.0.1:1"])
    added.update(["http://127.0.0.1:2"])
    listed = {member.id: member for member in clients[1].members}
    assert listed[added.id].peer_urls == ["http://127.0.0.1:2"]
    assert list(added.active_alarms) == []
    added.remove()
    assert added.id not in {member.id for member in clients[1].members}


def test_maintenance(clients, user):
    """Status, hash, alarms and defragmentation."""
    statuses = [client.status() for client in clients]
    assert len({status.leader.id for status in statuses}) == 1
    assert all(status.db_size > 0 and status.raft_index > 0 for status in statuses)
    if user == (None, None):
        # The client asks for it without its token.
        assert clients[0].hash() > 0
    assert list(clients[0].list_alarms()) == []
    assert clients[0].disarm_alarm() == []
    clients[0].defragment()


def test_snapshots_are_whole(client):
    """They end with the hash of all before."""
    client.put("a", "1")
    file = io.BytesIO()
    client.snapshot(file)
    content, checksum = file.getvalue()[:-32], file.getvalue()[-32:]
    assert hashlib.sha256(content).digest() == checksum


def test_alarms(clients):
    """A raised alarm is listed by every server, and rejects puts until it is disarmed."""
    member = clients[0].status().leader.id
    for member_id in [0, member]:
        (raised,) = clients[0].create_alarm(member_id)
        try:
            assert (raised.member_id, raised.alarm_type) == (member_id, etcd3.etcdrpc.NOSPACE)
            for client in clients:
                assert [alarm.member_id for alarm in client.list_alarms()] == [member_id]
            with pytest.raises(grpc.RpcError, match="database space exceeded"):
                clients[1].put("a", "1")
        finally:
            disarmed = clients[1].disarm_alarm(member_id)
        assert [alarm.member_id for alarm in disarmed] == [member_id]
        assert list(clients[0].list_alarms()) == []
        clients[0].put("a", "1")
