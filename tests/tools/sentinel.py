"""A single Sentinel with any ``sentinel`` and ``tls`` settings."""

from zkfence_receivers.testing import LocalRedis
from zkfence_receivers.testing._redis import _query


class Sentinel(LocalRedis):
    def _configuration(self):
        names = [name for name in self._config if name.startswith(("sentinel", "tls"))]
        settings = "".join(f"{name} {self._config[name]}\n" for name in names)
        return f"bind {self.host}\nport {self.port}\n{settings}"

    def _prepare(self, binary):
        return [*super()._prepare(binary), "--sentinel"]

    def _is_ready(self, pid):
        return f"process_id:{pid}\r\n" in _query(self.port, "INFO\r\n")
