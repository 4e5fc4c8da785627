"""A service that stores a token for each login, and deletes it at the logout.

See https://github.com/gravitational/teleport/pull/16941.
"""

import secrets
import sys
import time

from etcd3gw.client import Etcd3Client

from cluster import PACE, Cluster


def serve_logins(cluster: Cluster, is_corrected: bool) -> None:
    """Log a user in and out, and exit with an error if the user's new token is rejected."""
    is_valid = is_token_valid if is_corrected else is_token_valid_locally
    while True:
        token = secrets.token_hex(8)
        cluster.retry(Etcd3Client.create, f"tokens/{token}", "ann")
        if not cluster.retry(is_valid, token):
            sys.exit("access denied: token not found")
        time.sleep(PACE)
        cluster.retry(Etcd3Client.delete, f"tokens/{token}")


def is_token_valid(client: Etcd3Client, token: str) -> bool:
    """Look up a token with a linearizable read, which reflects every acknowledged write."""
    return bool(client.get(f"tokens/{token}"))


def is_token_valid_locally(client: Etcd3Client, token: str) -> bool:
    """Look up a token without a round trip to the leader."""
    # Mistake: a server that lags reports a new token as missing.
    return bool(client.get(f"tokens/{token}", serializable=True))
