"""A server whose clients log in as named users, so that its default user can be restricted."""

from contextlib import suppress

import pytest
import redis

from zkfence_receivers.testing import LocalRedis

PASSWORD = "secret"


class NamedUsersRedis(LocalRedis):
    """``default`` holds the default user's rules. `client` and `url` log in as an administrator."""

    def __init__(self, default, **options):
        super().__init__(**options)
        self._users = f"user default {default}\nuser admin on >{PASSWORD} ~* &* +@all\n"

    @property
    def url(self):
        return self.url_of("admin")

    def url_of(self, user):
        return f"redis://{user}:{PASSWORD}@{self.host}:{self.port}"

    def client(self, **options):
        return super().client(**{"username": "admin", "password": PASSWORD} | options)

    def _configuration(self):
        return super()._configuration() + self._users

    def _is_ready(self, pid):
        with suppress(redis.RedisError), self.client(retry=None) as client:
            info = client.info()
            return info["process_id"] == pid and not info["loading"]
        return False


def skip_if_fixed(client):
    """Skip the test on the versions that ignore the default user when they replay the append-only file."""
    if tuple(map(int, client.info()["redis_version"].split(".")[:2])) >= (8, 6):
        pytest.skip("this version replays its append-only file without checking permissions")
