"""A real S3 server for a test: SeaweedFS, which `make s3-server` installs. All of its ports are on loopback."""

import contextlib
import json
import socket
import subprocess
import sys
import time
from pathlib import Path

WEED = Path(sys.prefix) / "seaweedfs/bin/weed"
KEY, SECRET, BUCKET = "test-user", "T3st5ecretOfTheLocalS3", "team"
PORTS = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]


class S3Server:
    """`variables` lead a client to it, and `fs` is such a client."""

    def __init__(self, folder: Path) -> None:
        import s3fs

        with contextlib.ExitStack() as held:
            self._ports = {
                name: held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for name in PORTS
            }
        self._folder, endpoint = folder, f"http://127.0.0.1:{self._ports['s3.port']}"
        self.variables = {
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        user = {"name": KEY, "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
        (folder / "users.json").write_text(json.dumps({"identities": [user]}))
        self.fs = s3fs.S3FileSystem(
            key=KEY, secret=SECRET, endpoint_url=endpoint, use_listings_cache=False, skip_instance_cache=True
        )

    def start(self) -> None:
        options = {"ip": "127.0.0.1", "ip.bind": "127.0.0.1", "master.telemetry": "false", "s3.port.iceberg": 0}
        options |= {"dir": ".", "s3": "true", "s3.config": "users.json", "s3.iam": "false", **self._ports}
        options |= {"filer.localSocket": "filer.sock", "s3.localSocket": "s3.sock", "master.electionTimeout": "1s"}
        options |= {"master.volumeSizeLimitMB": 1024, "volume.max": 64, "volume.minFreeSpace": "10MiB"}
        with (self._folder / "log").open("a") as log:
            command = [str(WEED), "server", *(f"-{name}={value}" for name, value in options.items())]
            self.process = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log)
        deadline = time.monotonic() + 90
        while True:
            try:
                socket.create_connection(("127.0.0.1", self._ports["s3.port"])).close()
                self.fs.makedirs(BUCKET, exist_ok=True)
                self.fs.pipe_file(f"{BUCKET}/ready", bytes(100_000))
                return
            except Exception:
                assert self.process.poll() is None and time.monotonic() < deadline, (self._folder / "log").read_text()
                time.sleep(0.2)

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
        for name, port in self._ports.items():  # no option moves these
            Path(f"/tmp/seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)
