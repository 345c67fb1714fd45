"""A client of a test job's store that lacks the job's secret: python stranger.py HOST MARKER METRICS

It keeps writing a pickle under the keys whose names anyone knows. Once the job trains, it also overwrites every key.
"""

import base64
import pickle
import sys
import time
from contextlib import suppress
from pathlib import Path

KNOWN = ["order", "pulse/1", *(f"torch.rendezvous.attempt_{attempt}" for attempt in range(3))]


class Marker:
    """Unpickling it creates an empty file."""

    def __init__(self, file):
        self.file = file

    def __reduce__(self):
        return open, (str(self.file), "w")


def main(host, marker, metrics):
    from torch.distributed import DistError, TCPStore

    content, store, has_listed = pickle.dumps(Marker(marker)), TCPStore(host, 29500), False
    with suppress(DistError):  # the job has ended
        while True:
            keys = KNOWN
            if not has_listed and Path(metrics).exists():
                keys, has_listed = store.list_keys(), True
            for key in keys:
                store.set(key, base64.b64encode(content) if key.startswith("torch.") else content)
            print(*keys, flush=True)
            time.sleep(0.6)


if __name__ == "__main__":
    main(*sys.argv[1:])
