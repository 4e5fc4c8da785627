"""Runs a small service that makes one common mistake with etcd, or its corrected version.

The services use etcd3gw, a client of the JSON gateway. Each runs until it is stopped:

    kvraft chaos --seeds 0..10 --until-judged -- python main.py stale-read faulty
"""

import logging
import sys

from cluster import Cluster
from logins import serve_logins
from partition import follow_across_partition
from standby import stand_by
from updates import report_progress

SERVICES = {
    "lost-update": report_progress,
    "stale-read": serve_logins,
    "silent-watch": follow_across_partition,
    "abandoned-campaign": stand_by,
}


def main() -> None:
    """Run the service that the arguments name."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    match sys.argv[1:]:
        case [name, "faulty" | "corrected" as variant] if name in SERVICES:
            SERVICES[name](Cluster(), variant == "corrected")
        case _:
            sys.exit("usage: main.py SERVICE faulty|corrected")


if __name__ == "__main__":
    main()
