"""The ACL user that docs/stores/redis.md recommends for workers, created by running the snippet on that page."""

import re
from typing import Final

import redis

from tests.tools.pages import page_path

WORKER: Final = {"username": "worker", "password": "secret"}


def make_worker(client: redis.Redis) -> None:
    client.acl_deluser("worker")
    page = page_path("redis.md").read_text()
    lines = re.search(r"^commands = .*?^\)\n", page, re.MULTILINE | re.DOTALL)
    assert lines is not None
    exec(lines[0], {"client": client, "password": WORKER["password"]})
