"""Replicas that queue for the role of primary. The candidate with the oldest key has it.

See https://github.com/cagriekin/charts/pull/327.
"""

import logging
import os
import time

from etcd3gw.client import Etcd3Client
from etcd3gw.exceptions import Etcd3Exception
from etcd3gw.lease import Lease

from cluster import PACE, Cluster

ELECTION = "elections/primary/"


def stand_by(cluster: Cluster, is_corrected: bool) -> None:
    """Run one of several replicas."""
    wait = wait_while_candidate if is_corrected else wait_until_elected
    while True:
        lease_id = cluster.retry(enter_election)
        if wait(cluster, lease_id):
            logging.info("became the primary")
            while cluster.retry(renew, lease_id):
                time.sleep(2 * PACE)
        logging.warning("the lease is lost")


def wait_while_candidate(cluster: Cluster, lease_id: int) -> bool:
    """Return True once elected, or False if the lease is lost and a new campaign is needed."""
    while cluster.retry(renew, lease_id):
        if cluster.retry(is_elected, lease_id):
            return True
        time.sleep(2 * PACE)
    return False


def wait_until_elected(cluster: Cluster, lease_id: int) -> bool:
    """Return True once elected."""
    while not cluster.retry(is_elected, lease_id):
        # Mistake: after a failed renewal the candidate's key is gone, so its turn never comes.
        cluster.retry(renew, lease_id)
        time.sleep(2 * PACE)
    return True


def enter_election(client: Etcd3Client) -> int:
    """Create a candidate's key, and return the id of its new lease."""
    lease = client.lease(ttl=2)
    client.create(f"{ELECTION}{lease.id:x}", str(os.getpid()), lease)
    return lease.id


def is_elected(client: Etcd3Client, lease_id: int) -> bool:
    """Return whether the oldest key of the election has this lease."""
    candidates = client.get_prefix(ELECTION, sort_order="ascend", sort_target="create")
    if not candidates:
        return False
    _, oldest = candidates[0]
    return int(oldest["lease"]) == lease_id


def renew(client: Etcd3Client, lease_id: int) -> bool:
    """Renew a lease, and return whether it still exists."""
    try:
        return Lease(lease_id, client).refresh() > 0
    except KeyError as error:
        # The gateway can report a stream's error with status 200, which etcd3gw does not expect.
        raise Etcd3Exception("the keep-alive stream failed") from error
