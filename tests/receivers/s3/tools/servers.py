"""Real MinIO and Ceph servers on loopback, as installed by scripts/current-servers.sh."""

import os
import shlex
import shutil
from contextlib import closing, suppress
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from zkfence_receivers.testing import ServerNotFound
from zkfence_receivers.testing._s3 import LocalObjectStore

USER, SECRET = "local", "local-secret"


def connect(url, **config):
    return boto3.client(
        "s3",
        endpoint_url=url,
        aws_access_key_id=USER,
        aws_secret_access_key=SECRET,
        region_name="us-east-1",
        config=Config(s3={"addressing_style": "path"}, **config),
    )


def installed(variable):
    if variable not in os.environ:
        raise ServerNotFound(f"{variable} is not set. Run `make test-current` for MinIO, or `make test-ceph`")
    return os.environ[variable]


class _AuthenticatedStore(LocalObjectStore):
    _startup_timeout = 180.0

    def client(self, **config):
        return connect(self.url, **config)

    def _is_ready(self, pid):
        if not self._request("GET", "/"):
            return False
        client = self.client(retries={"total_max_attempts": 1})
        with closing(client), suppress(BotoCoreError, ClientError):
            if self.bucket not in [bucket["Name"] for bucket in client.list_buckets()["Buckets"]]:
                client.create_bucket(Bucket=self.bucket)
            client.put_object(Bucket=self.bucket, Key=".ready", Body=b"ready")
            return True
        return False


class LocalMinio(_AuthenticatedStore):
    """MinIO with ``drives`` on each of its ``nodes``. Clients use the first node, whose children are the others."""

    _kind = "MinIO"

    def __init__(self, nodes=1, drives=1):
        super().__init__()
        self._ports_needed, self._drives = nodes, drives

    def _find(self):
        return installed("ZKFENCE_MINIO")

    def _prepare(self, binary):
        nodes = [f"{self.host}:{port}" for port in self._ports]
        hosts = [f"http://{node}" for node in nodes] if len(nodes) > 1 else [""]
        drives = [f"{host}{self.folder}/{n}-{d}" for n, host in enumerate(hosts) for d in range(self._drives)]
        variables = [f"HOME={self.folder}", f"MINIO_ROOT_USER={USER}", f"MINIO_ROOT_PASSWORD={SECRET}"]
        variables += ["MINIO_UPDATE=off", "MINIO_BROWSER=off", "MINIO_CI_CD=1"]  # CI_CD allows drives on the root disk
        first, *others = (
            # In a container, a node cannot otherwise tell which of the addresses is its own.
            shlex.join(["env", *variables, f"_MINIO_SERVER_LOCAL={node}", binary, "server", "--address", node, *drives])
            for node in nodes
        )
        return ["sh", "-c", " & ".join([*others, f"exec {first}"])]


class LocalCeph(_AuthenticatedStore):
    """Ceph in a chroot. Its mounts and daemons are in private namespaces, so `kill` removes all of them."""

    _kind = "Ceph"
    _ports_needed = 2

    def __init__(self, release):
        super().__init__()
        self.release = release

    def _find(self):
        if os.geteuid():
            raise ServerNotFound("Ceph runs in a chroot, so run `make test-ceph` as root")
        return installed(f"ZKFENCE_CEPH_{self.release}")

    def _prepare(self, root):
        shutil.copy(Path(__file__).with_name("ceph.sh"), self.folder)
        enter = """
            mount --bind . "$0/cluster"
            mount -t proc proc "$0/proc"
            mount --rbind /dev "$0/dev"
            exec chroot "$0" /usr/bin/env -i PATH=/usr/bin sh /cluster/ceph.sh "$@"
        """
        arguments = map(str, [*self._ports, USER, SECRET])
        return ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-euc", enter, root, *arguments]
