"""etcd3gw, the client of OpenStack: requests in JSON."""

import contextlib
import itertools

import etcd3gw
import pytest
from etcd3gw.exceptions import Etcd3Exception, WatchTimedOut

PATIENCE_SECONDS = 30


@pytest.fixture
def clients(servers, user, authority):
    """A client of each server, and an empty store."""
    protocol = "https" if authority else "http"
    options = {"protocol": protocol, "ca_cert": authority, "timeout": PATIENCE_SECONDS}
    clients = [etcd3gw.client(host, port, **options) for host, port in servers]
    name, password = user
    login = {"name": name, "password": password}
    for client in clients:
        # Variables for certificates and proxies would win over what the client was told.
        client.session.trust_env = False
        if name:
            # The client knows no passwords, but passes headers on.
            answer = client.post(client.get_url("/auth/authenticate"), json=login)
            client.session.headers["Authorization"] = answer["token"]
    clients[0].delete("\0", range_end="\0")
    return clients


@pytest.fixture
def client(clients):
    """A client, and an empty store."""
    return clients[0]


@contextlib.contextmanager
def watching(watch):
    """Ends a watch in any case: its thread would keep the program alive."""
    events, cancel = watch
    try:
        yield events
    finally:
        cancel()


def keys(pairs):
    """Lists the keys of an answer with metadata."""
    return [metadata["key"].decode() for _, metadata in pairs]


def test_any_server_reads_what_another_has_written(clients):
    """Reads are linearizable."""
    for number, (writer, reader) in enumerate(itertools.permutations(clients, 2)):
        assert writer.put("a", str(number))
        assert reader.get("a") == [str(number).encode()]


def test_keys_are_written_and_deleted(client):
    """Puts, gets and deletes single keys, with and without conditions."""
    assert client.get("a") == []
    assert client.create("a", "1")
    assert not client.create("a", "2")
    assert client.replace("a", "1", "3")
    assert not client.replace("a", "1", "4")
    [(value, metadata)] = client.get("a", metadata=True)
    assert (value, metadata["key"], metadata["version"]) == (b"3", b"a", "2")
    assert int(metadata["mod_revision"]) == int(metadata["create_revision"]) + 1
    assert client.delete("a")
    assert not client.delete("a")


def test_values_are_any_bytes(client):
    """Bytes and empty values come back as they were."""
    value = bytes(range(256))
    client.put(b"\xff\x00", value)
    assert client.get(b"\xff\x00") == [value]
    client.put("empty", "")
    assert client.get("empty") == [b""]


def test_ranges_are_sorted_and_limited(client):
    """Every order and every filter that the client knows."""
    for key, value in [("r/b", "1"), ("r/a", "3"), ("r/c", "2"), ("s", "4")]:
        client.put(key, value)
    client.put("r/b", "1")
    assert keys(client.get_all()) == ["r/a", "r/b", "r/c", "s"]
    assert keys(client.get_prefix("r/", "descend", "key")) == ["r/c", "r/b", "r/a"]
    assert keys(client.get_prefix("r/", "ascend", "value")) == ["r/b", "r/c", "r/a"]
    assert keys(client.get_prefix("r/", "ascend", "create")) == ["r/b", "r/a", "r/c"]
    assert keys(client.get_prefix("r/", "ascend", "mod")) == ["r/a", "r/c", "r/b"]
    assert keys(client.get_prefix("r/", "descend", "version"))[0] == "r/b"
    assert client.get("r/", range_end="r0", limit=2) == [b"3", b"1"]
    assert client.get("r/", range_end="r0", keys_only=True) == [b"", b"", b""]
    assert client.get("r/", range_end="r0", count_only=True) == []
    assert client.get("r/a", serializable=True) == [b"3"]
    changed = int(client.get("r/c", metadata=True)[0][1]["mod_revision"])
    assert client.get("r/", range_end="r0", min_mod_revision=changed + 1) == [b"1"]
    assert client.get("r/", range_end="r0", max_mod_revision=changed) == [b"3", b"2"]
    assert client.get("r/", range_end="r0", min_create_revision=changed) == [b"2"]
    assert client.get("r/", range_end="r0", max_create_revision=changed - 1) == [b"3", b"1"]
    assert client.delete_prefix("r/")
    assert keys(client.get_all()) == ["s"]


def test_transactions_choose_a_branch(client):
    """The client passes on what its user writes in JSON."""
    key, value = "YQ==", "MQ=="
    put = {"request_put": {"key": key, "value": value}}
    get = {"request_range": {"key": key}}
    compare = {"key": key, "target": "VERSION", "result": "GREATER", "version": 0}
    transaction = {"compare": [compare], "success": [get], "failure": [put, get]}
    first = client.transaction(transaction)
    assert not first.get("succeeded", False)
    assert first["responses"][1]["response_range"]["kvs"][0]["value"] == value
    second = client.transaction(transaction)
    assert second["succeeded"]
    assert second["responses"][0]["response_range"]["count"] == "1"


def test_leases_keep_keys(client):
    """A lease is refreshed and revoked, and its keys go with it."""
    lease = client.lease(ttl=60)
    client.put("a", "1", lease)
    assert client.create("b", "1", lease)
    assert sorted(lease.keys()) == [b"a", b"b"]
    assert 0 < lease.ttl() <= 60
    assert lease.refresh() == 60
    assert lease.revoke()
    assert client.get_all() == []
    assert lease.refresh() == -1
    assert lease.ttl() == -1


def test_locks_have_one_holder(clients):
    """Who comes second gets no lock."""
    held, wanted = clients[0].lock("door"), clients[1].lock("door")
    assert held.acquire()
    assert held.refresh() == held.ttl
    assert not wanted.acquire()
    assert (held.is_acquired(), wanted.is_acquired()) == (True, False)
    assert not wanted.release()
    assert held.release()
    with wanted:
        assert wanted.is_acquired()
    assert not wanted.is_acquired()


def test_watches_see_each_event_in_order(clients):
    """A watch has begun when the client has it: nothing that comes later is missed."""
    for client, number in itertools.product(clients, range(5)):
        # Afterwards this server has what was written to others.
        client.get("a")
        with watching(client.watch("a")) as events:
            client.put("a", str(number))
            assert next(events)["kv"]["value"] == str(number).encode()
    revision = int(clients[0].get("a", metadata=True)[0][1]["mod_revision"])
    options = {"start_revision": revision, "prev_kv": True}
    with watching(clients[1].watch_prefix("a", **options)) as events:
        clients[0].put("ab", "1")
        clients[0].delete("ab")
        seen = [next(events) for _ in range(3)]
    assert [event["kv"]["key"] for event in seen] == [b"a", b"ab", b"ab"]
    assert [event.get("type", "PUT") for event in seen] == ["PUT", "PUT", "DELETE"]
    assert seen[2]["prev_kv"]["value"] == "MQ=="
    options = {"start_revision": revision, "filters": ["NOPUT"]}
    with watching(clients[2].watch_prefix("a", **options)) as events:
        assert next(events)["type"] == "DELETE"


def test_watches_end_after_one_event(client):
    """The first event is enough, and there may be none."""
    client.put("1/a", "1")
    first = int(client.get("1/a", metadata=True)[0][1]["mod_revision"])
    assert client.watch_once("1/a", start_revision=first)["kv"]["key"] == b"1/a"
    # The client encodes the end of this range twice. This prefix lies before it all the same.
    assert client.watch_prefix_once("1/", start_revision=first)["kv"]["key"] == b"1/a"
    with pytest.raises(WatchTimedOut):
        client.watch_once("1/b", timeout=0.1)


def test_members_and_status(clients):
    """Every server knows the same members and leader."""
    members = clients[0].members()
    assert len(members) == len(clients)
    assert all(member["name"] and member["clientURLs"] for member in members)
    leaders = {client.status()["leader"] for client in clients}
    assert leaders <= {member["ID"] for member in members}
    assert len(leaders) == 1


def test_compacted_revisions_are_refused(client):
    """Errors reach the client with etcd's words."""
    client.put("a", "1")
    first = int(client.get("a", metadata=True)[0][1]["mod_revision"])
    client.put("a", "2")
    assert client.get("a", revision=first) == [b"1"]
    client.post(client.get_url("/kv/compaction"), json={"revision": first + 1, "physical": True})
    with pytest.raises(Etcd3Exception) as refused:
        client.get("a", revision=first)
    assert "mvcc: required revision has been compacted" in refused.value.detail_text
    with pytest.raises(Etcd3Exception) as refused:
        client.put("", "1")
    assert "etcdserver: key is not provided" in refused.value.detail_text
