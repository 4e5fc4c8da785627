"""Where the servers are and how they are entered, which the tests of all clients need to know."""

import os

import pytest

# etcdctl reads these variables, too.
ENDPOINTS = os.environ.get("ETCDCTL_ENDPOINTS", "127.0.0.1:2379")
USER = os.environ.get("ETCDCTL_USER")


@pytest.fixture(scope="session")
def servers():
    """Host and port of each server."""
    addresses = [endpoint.rpartition(":") for endpoint in ENDPOINTS.split(",")]
    return [(host, int(port)) for host, _, port in addresses]


@pytest.fixture(scope="session")
def user():
    """Name and password, or two times nothing."""
    return USER.split(":", 1) if USER else (None, None)


@pytest.fixture(scope="session")
def authority():
    """A file with the certificate of who has signed those of the servers, or nothing."""
    return os.environ.get("ETCDCTL_CACERT")
