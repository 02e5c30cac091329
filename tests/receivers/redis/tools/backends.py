"""A server paired with a user whose permissions make the receiver use either functions or scripts."""

from dataclasses import dataclass
from typing import Any

import redis

from zkfence_receivers.testing import LocalRedis

WITHOUT_FUNCTIONS = ["on", "nopass", "~*", "&*", "+@all", "-fcall", "-function"]


@dataclass
class Backend:
    server: LocalRedis
    user: str

    def client(self, **options: Any) -> redis.Redis:
        return self.server.client(username=self.user, password="-", **options)  # both users have `nopass`
