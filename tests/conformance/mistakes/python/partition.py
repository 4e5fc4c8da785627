"""A service that keeps following its settings when its server is cut off from the others.

See https://github.com/portworx/kvdb/pull/66.
"""

import base64
import itertools
import json
import logging
import threading
import time

from etcd3gw.client import Etcd3Client

from cluster import PACE, Cluster, encode

SETTINGS = {"key": encode("settings/"), "range_end": encode("settings0")}

# A server without a leader ends a watch with this header, and the next one uses another server.
REQUIRE_LEADER = {"Grpc-Metadata-hasleader": "true"}


def follow_across_partition(cluster: Cluster, is_corrected: bool) -> None:
    """Follow the settings, and move to the next server whenever the watch ends."""
    threading.Thread(target=change_settings, daemon=True).start()
    # Mistake: without the header, a watch on a server that is cut off stays open and silent.
    headers = REQUIRE_LEADER if is_corrected else {}
    while True:
        cluster.retry(list_and_follow, headers)
        time.sleep(PACE)


def list_and_follow(client: Etcd3Client, headers: dict[str, str]) -> None:
    """List the settings, and log their changes until the watch ends."""
    listed = client.post(client.get_url("/kv/range"), json=SETTINGS)
    logging.info("listed %s settings", listed.get("count", 0))
    revision = int(listed["header"]["revision"])
    request = {"create_request": {**SETTINGS, "start_revision": revision + 1}}
    # Read the stream directly, because etcd3gw's own watch does not report its end.
    url = client.get_url("/watch")
    with client.session.post(url, json=request, headers=headers, stream=True) as stream:
        for line in filter(None, stream.iter_lines()):
            result = json.loads(line).get("result")
            if result is None or result.get("canceled"):
                logging.warning("the watch ended: %s", line)
                return
            for event in result.get("events", []):
                logging.info("%s changed", base64.b64decode(event["kv"]["key"]))


def change_settings() -> None:
    """Stand in for an operator."""
    cluster = Cluster()
    for count in itertools.count():
        cluster.retry(Etcd3Client.put, f"settings/{count % 10}", str(count))
        time.sleep(PACE)
