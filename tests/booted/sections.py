"""The sections of the start pages, with the machines' names and addresses in place of the placeholders."""

import re

from tests.drills.tools.procedures import Operator, code_blocks, inline_code, section_text

from .network import NETWORK, address_of, name_of
from .release import ARCHIVE, STAND_IN

_PLACEHOLDERS = {
    **{f"ZK{number}_HOST": name_of(number) for number in (1, 2, 3)},
    **{f"ZK{number}_ADDRESS": address_of(number) for number in (1, 2, 3)},
    "WORKER_NETWORK/BITS": NETWORK,
    ARCHIVE: STAND_IN,
    "zk1:2181,zk2:2181,zk3:2181": ",".join(f"{name_of(number)}:2281" for number in (1, 2, 3)),
}


class Section:
    def __init__(self, page, heading):
        self._place = page, heading

    def filled_in(self, text):
        return Operator(_PLACEHOLDERS).filled_in(text)

    def blocks(self, language):
        return [self.filled_in(block) for block in code_blocks(*self._place, language)]

    def block(self, language):
        [block] = self.blocks(language)
        return block

    def span(self, part):
        """Return the first command or path in the prose that contains ``part``."""
        found = [span for span in inline_code(*self._place, r"[^`\n]+") if part in span]
        assert found, f"{self._place} does not mention {part!r}"
        return self.filled_in(found[0])

    def ports(self):
        """Return the ports that the reader must open."""
        [sentence] = re.findall(r"In your firewall[^.]*", section_text(*self._place))
        return re.findall(r"\d+", sentence)
