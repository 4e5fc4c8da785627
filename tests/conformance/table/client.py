"""The client table's program for etcd3. README.md has the protocol."""

import copy
import os
import sys
import threading
import time

# The generated code of etcd3 is too old for protobuf's native implementation.
os.environ["PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION"] = "python"

import etcd3
import grpc
from etcd3.exceptions import Etcd3Exception
from etcd3.watch import WatchResponse

# The pause between renewals, and the timeout of each.
RENEWAL_SECONDS = 2


def report(line: str) -> None:
    """Print one line with one write, so that the lines of threads do not mix."""
    os.write(sys.stdout.fileno(), f"{' '.join(line.split())}\n".encode())


def with_timeout(client: etcd3.Etcd3Client, seconds: int) -> etcd3.Etcd3Client:
    """Return a client that shares the connection."""
    client = copy.copy(client)
    client.timeout = seconds
    return client


def request(client: etcd3.Etcd3Client, command: str, key: str) -> None:
    """Send a get or a put."""
    try:
        if command == "get":
            client.get(key)
        else:
            client.put(key, "")
    except (Etcd3Exception, grpc.RpcError) as error:
        report(f"failed {key} {type(error).__name__}")
    else:
        report(f"ok {key}")


def watch(client: etcd3.Etcd3Client, prefix: str) -> None:
    """Start a watch."""

    def receive(response: WatchResponse | Exception) -> None:
        if isinstance(response, Exception):
            report(f"ended {prefix} {response}")
        elif not response.events:
            report(f"empty {prefix}")
        else:
            for event in response.events:
                report(f"event {prefix} {event.mod_revision}")

    client.add_watch_prefix_callback(prefix, receive)
    report(f"watching {prefix}")


def keep_alive(client: etcd3.Etcd3Client, ttl: int) -> None:
    """Renew a lease until it is lost. The library opens a stream for each renewal."""
    lease_id = client.lease(ttl).id
    client = with_timeout(client, RENEWAL_SECONDS)
    while True:
        try:
            for response in client.refresh_lease(lease_id):
                if response.TTL <= 0:
                    report("lost")
                    return
                report("renewed")
        except (Etcd3Exception, grpc.RpcError) as error:
            print(repr(error), file=sys.stderr)
        time.sleep(RENEWAL_SECONDS)


def execute(client: etcd3.Etcd3Client, line: str) -> None:
    """Run one command. The library has one endpoint, so no stream can choose its member."""
    match line.split():
        case ["watch", prefix, _]:
            watch(client, prefix)
        case ["lease", ttl, _]:
            keep_alive(client, int(ttl))
        case [command, key, seconds]:
            request(with_timeout(client, int(seconds)), command, key)


def main() -> None:
    """Run each command in a thread of its own."""
    host, port = sys.argv[1].split(":")
    client = etcd3.client(host, int(port))
    for line in sys.stdin:
        threading.Thread(target=execute, args=(client, line), daemon=True).start()


if __name__ == "__main__":
    main()
