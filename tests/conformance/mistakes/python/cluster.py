"""Spreads requests over the servers and retries them, since an etcd3gw client knows only one."""

import base64
import itertools
import logging
import os
import time
from collections.abc import Callable
from typing import Concatenate, ParamSpec, TypeVar

from etcd3gw.client import Etcd3Client
from etcd3gw.exceptions import Etcd3Exception
from requests import RequestException

# The pause between the operations of a service, in seconds.
PACE = 0.2

Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


class Cluster:
    """The servers in ETCD_ENDPOINTS. Each thread needs its own instance."""

    def __init__(self) -> None:
        """Create a client for each server."""
        clients = []
        for endpoint in os.environ["ETCD_ENDPOINTS"].split(","):
            host, port = endpoint.rsplit(":", 1)
            clients.append(Etcd3Client(host, int(port), timeout=3, api_path="/v3/"))
        self._clients = itertools.cycle(clients)

    def retry(
        self,
        attempt: Callable[Concatenate[Etcd3Client, Arguments], Result],
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> Result:
        """Call `attempt` with one server after another, until it succeeds."""
        while True:
            try:
                return attempt(next(self._clients), *args, **kwargs)
            except (Etcd3Exception, RequestException) as error:
                logging.warning("request failed: %r", error)
                time.sleep(PACE / 4)


def encode(text: str) -> str:
    """Encode a key or value for the JSON gateway."""
    return base64.b64encode(text.encode()).decode()
