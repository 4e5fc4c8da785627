"""Watches an idle prefix with etcd3-py while another key changes.

When its watch resumes at a compacted revision, release 0.1.5 waits forever:
https://github.com/Revolution1/etcd3-py/issues/61
"""

import collections
import collections.abc
import importlib
import itertools
import os
import time
from typing import Any, cast


def main() -> None:
    """Run until stopped."""
    # Release 0.1.5 imports a name that Python 3.10 has moved.
    vars(collections)["Hashable"] = collections.abc.Hashable
    # The type checker's environment has an unrelated package with the same module name.
    etcd3 = cast(Any, importlib.import_module("etcd3"))
    # Release 0.1.5 also uses the URL prefix that etcd 3.4 has renamed.
    url = etcd3.Client._url
    etcd3.Client._url = lambda *args, **kwargs: url(*args, **kwargs).replace("/v3alpha/", "/v3/")
    host, port = os.environ["ETCD_ENDPOINTS"].split(",")[0].split(":")
    client = etcd3.Client(host, int(port))
    watcher = client.Watcher(key="settings/", prefix=True)
    watcher.onEvent(print)
    watcher.runDaemon()
    writer = etcd3.Client(host, int(port))
    for count in itertools.count():
        try:
            writer.put("heartbeat", str(count))
        except etcd3.errors.Etcd3Exception as error:
            print(error)
        time.sleep(0.2)


if __name__ == "__main__":
    main()
