"""A forked child does not send requests on its parent's connections."""

import subprocess
import sys

import pytest

from tests.tools.waiting import TIMEOUT

pytestmark = pytest.mark.slow  # needs SeaweedFS, because moto closes every connection

PROGRAM = """
import os, sys, uuid
import boto3
from zkfence_receivers import S3Receiver, Stamp

def count_connections(event, arguments):
    if event == "socket.connect":
        connected.add(os.getpid())

connected = set()
sys.addaudithook(count_connections)
keys = {"aws_access_key_id": "local", "aws_secret_access_key": "local", "region_name": "us-east-1"}
client, prefix = boto3.client("s3", endpoint_url=sys.argv[1], **keys), uuid.uuid4().hex
new_receiver = lambda: S3Receiver(client, sys.argv[2], prefix=prefix, durability="asserted")
store = new_receiver()
client.list_buckets()
if sys.argv[3] != "only the client":
    store.claim("r", Stamp(1, op=1)).write(b"parent")
if not os.fork():
    (store if sys.argv[3] == "the same receiver" else new_receiver()).mark("r")
    has_connected = os.getpid() in connected
    store.claim("r", Stamp(2, op=1)).write(b"child")
    os._exit(not has_connected)
assert os.wait()[1] == 0, "the child used its parent's connection"
assert store.claim("r", Stamp(3, op=1)).read() == b"child"
"""


@pytest.mark.parametrize("parent_used", ["the same receiver", "another receiver", "only the client"])
def test_child_opens_its_own_connections(zkfence_s3, parent_used):
    command = [sys.executable, "-W", "ignore", "-c", PROGRAM, zkfence_s3.url, zkfence_s3.bucket, parent_used]
    done = subprocess.run(command, capture_output=True, text=True, timeout=3 * TIMEOUT)
    assert done.returncode == 0, done.stderr
