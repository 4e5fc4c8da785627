"""Workers that record their progress in one shared document.

See https://github.com/kubernetes/kubernetes/pull/694.
"""

import itertools
import json
import os
import time

from etcd3gw.client import Etcd3Client

from cluster import PACE, Cluster, encode

KEY = "import/progress"


def report_progress(cluster: Cluster, is_corrected: bool) -> None:
    """Run one of several workers."""
    record = record_if_unchanged if is_corrected else record_unconditionally
    for offset in itertools.count():
        cluster.retry(record, f"worker-{os.getpid()}", offset)
        time.sleep(PACE)


def record_if_unchanged(client: Etcd3Client, worker: str, offset: int) -> None:
    """Set one worker's offset, and start over if the document changes meanwhile."""
    while True:
        offsets, revision = read_offsets(client)
        offsets[worker] = offset
        # A missing key has revision 0, so the comparison also guards its creation.
        is_unchanged = {"key": encode(KEY), "target": "MOD", "mod_revision": revision}
        put = {"request_put": {"key": encode(KEY), "value": encode(json.dumps(offsets))}}
        response = client.transaction({"compare": [is_unchanged], "success": [put]})
        if response.get("succeeded"):
            return


def record_unconditionally(client: Etcd3Client, worker: str, offset: int) -> None:
    """Set one worker's offset."""
    offsets, _ = read_offsets(client)
    offsets[worker] = offset
    # Mistake: the put reverts the offsets that other workers have recorded since the read.
    client.put(KEY, json.dumps(offsets))


def read_offsets(client: Etcd3Client) -> tuple[dict[str, int], int]:
    """Return the document, and the revision of its last change."""
    pairs = client.get(KEY, metadata=True)
    if not pairs:
        return {}, 0
    value, metadata = pairs[0]
    return json.loads(value), int(metadata["mod_revision"])
