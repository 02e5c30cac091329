from collections.abc import Callable

class KazooRetry:
    sleep_func: Callable[[float], None]
    def copy(self) -> KazooRetry: ...
