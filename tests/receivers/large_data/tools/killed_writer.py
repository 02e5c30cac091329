"""Fork a writer for each token on stdin and kill it after a random delay: ``python -m … KIND ADDRESS…``."""

import itertools
import os
import random
import signal
import sys
import time

import boto3

from zkfence_receivers.conformance import Grant

from .backends import S3, Files, commit

NAMES = ["day=1/a", "day=1/b", "day=2/a"]


def write_forever(backend, token, ready):
    store = backend.open()
    stream, dataset = store.claim("stream", Grant(token)), store.claim_dataset("dataset", Grant(token))
    for number in itertools.count():
        began, line = time.monotonic(), b"%07d %07d\n" % (token, number)
        commit(backend, dataset, dict.fromkeys(NAMES, line))
        with stream.open("wb") as file:
            file.writelines([line * 2**16] * (9 if isinstance(backend, S3) else 1))  # Two upload parts on S3.
            file.write(b"end")
        if number == 0:
            os.write(ready, b"%f" % (time.monotonic() - began))


def main(kind, address, bucket="", prefix=""):
    backend = Files(address, kind == "xattr")
    if bucket:
        keys = {"aws_access_key_id": "dummy", "aws_secret_access_key": "dummy", "region_name": "us-east-1"}
        backend = S3(boto3.client("s3", endpoint_url=address, **keys), bucket)
        backend.prefix = prefix
    for line in sys.stdin:
        waiting, ready = os.pipe()
        if (pid := os.fork()) == 0:
            write_forever(backend, int(line), ready)
        os.close(ready)
        time.sleep(random.uniform(0, 1.2) * float(os.read(waiting, 100)))
        os.kill(pid, signal.SIGKILL)
        assert os.waitpid(pid, 0)[1] == signal.SIGKILL
        os.close(waiting)


if __name__ == "__main__":
    main(*sys.argv[1:])
