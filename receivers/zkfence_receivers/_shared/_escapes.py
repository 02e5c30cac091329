"""Escaping of text from other processes, such as lock names, for terminals and logs."""


def escaped(text: str, *, keep: str = "") -> str:
    """Replace unprintable characters, except those in ``keep``, with Python escape sequences.

    Otherwise a name that contains a newline could forge a log line, and one with ANSI codes could control a terminal.
    """
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() or each in keep else repr(each)[1:-1] for each in text)
