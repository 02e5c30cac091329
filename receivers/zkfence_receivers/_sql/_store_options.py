"""The options of SQL store URLs that `open_receiver` reads itself, and that no driver knows."""

import re
from typing import Final

STORE_OPTIONS: Final = {
    "postgres": "schema durability lock_timeout idle_timeout max_connections password_file",
    "mysql": "durability lock_timeout idle_timeout max_connections password_file",
}


def reject_store_options(url: str, kind: str) -> None:
    """Raise ValueError if a URL that was passed to a receiver's constructor has one of these options."""
    for name in STORE_OPTIONS[kind].split():
        if re.search(rf"[?&]{name}=", url):
            argument = "" if name == "password_file" else f", or remove the option and pass {name}= as an argument"
            raise ValueError(
                f"the constructor does not read the URL option {name}: open the store with "
                f"zkfence_receivers.open_receiver(){argument}"
            )
