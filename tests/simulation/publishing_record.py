"""Every interleaving of the writes of a publishing record: ``python -m tests.simulation.publishing_record``.

This is a model of ``_object_store/_record.py``. It checks that a confidential version never gets a public copy. Each
writer claims in turn and then writes, with one step per request, and anyone can pause or crash. Checking the pointer
and replacing the copy is one step here, because publishing.py has the details of that.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

# Receivers with `publish`, with a public ACL or empty put_options; others, with a private ACL or none; publish().
GRANTS, WITHDRAWS, PRIVATE, PLAIN, PUBLISH = "gwpn!"


class Design(NamedTuple):
    records_protection: bool = True
    keeps_current_protection: bool = True
    reloads_record: bool = True
    rereads_pointer: bool = True
    retries_conflicts: bool = True
    claims_set_options: bool = False


SOUND: Final = Design()
UNSOUND: Final = {
    "a writer's protection applies only to its own copy": Design(records_protection=False),
    "recording only the last writer's protection": Design(keeps_current_protection=False),
    "publishing a later version with the record of an earlier one": Design(reloads_record=False),
    "writing the record without reading the pointer again": Design(rereads_pointer=False),
    "committing although the record's write had a conflict": Design(retries_conflicts=False),
    "a claim that sets the options": Design(claims_set_options=True),
}
SCENARIOS: Final = "np!", "pp!", "ppn", "npn", "gpg", "pwn", "gwn", "gw!", "nw!", "wpn", "wG"
CLAIMS_ONLY: Final = "G"  # like GRANTS, but it only reads
# While receivers with `publish` disagree, one that grants access can expose a value of the others, even if it is stale.
DISAGREEMENTS: Final = "wg!", "wgwn"


class Record(NamedTuple):
    is_public: bool = True
    protected: frozenset[int] = frozenset()


class Process(NamedTuple):
    job: str
    step: str = "claim"
    is_writing: bool = False  # otherwise it is still busy with its claim
    record: Record = Record()  # as it was read, which also stands for its ETag
    known: int = -1  # the version that was current before it read the record
    version: int = -1  # the version that it publishes


class World(NamedTuple):
    """A writer's token is the number of its process, and a version is the token of its writer."""

    processes: tuple[Process, ...]
    mark: int = -1
    version: int = -1
    record: Record = Record()
    copy: int = -1
    is_copy_public: bool = True


def edited(design: Design, me: Process, token: int) -> Record:
    record = me.record
    if me.job in (GRANTS, CLAIMS_ONLY, WITHDRAWS) and (me.is_writing or design.claims_set_options):
        record = record._replace(is_public=me.job != WITHDRAWS)
    if me.job == PRIVATE and me.is_writing and design.records_protection:
        kept = record.protected & {me.known} if design.keeps_current_protection else frozenset()
        record = record._replace(protected=kept | {token})
    return record


def advance(design: Design, world: World, token: int) -> Iterator[World]:
    """Yield the worlds that can follow that process's next request."""
    me = world.processes[token]

    def go(step: str, after: World = world, **fields: object) -> World:
        changed = me._replace(step=step, **fields)  # type: ignore[arg-type]
        return after._replace(processes=(*after.processes[:token], changed, *after.processes[token + 1 :]))

    def finish(after: World = world) -> World:
        is_done = me.is_writing or me.job in (PUBLISH, CLAIMS_ONLY)
        return go("done" if is_done else "judge", after, is_writing=True, record=Record(), known=-1, version=-1)

    new, is_stale = edited(design, me, token), world.mark != token
    match me.step:
        case "claim" if me.job == PUBLISH:
            yield go("choose", record=world.record, known=world.version)
        case "claim" if all(each.step != "claim" for each in world.processes[:token]):
            yield go("load", world._replace(mark=token), known=world.version)
        case "judge" | "verify" | "commit" if is_stale and (me.step != "verify" or design.rereads_pointer):
            yield go("done")
        case "judge":
            yield go("load", known=world.version)
        case "load":
            needs_write = edited(design, me._replace(record=world.record), token) != world.record
            yield go("verify" if needs_write else "commit", record=world.record)
        case "verify":
            yield go("store")
        case "store" if world.record == me.record:
            yield go("commit", world._replace(record=new), record=new)
        case "store":
            yield go("load") if design.retries_conflicts else go("commit", record=new)
        case "commit":
            yield go("choose", world._replace(version=token) if me.is_writing else world)
        case "choose":
            yield finish()  # the copy fails, or is current
            if world.copy != world.version:
                is_known = world.version in (me.known, token) or not design.reloads_record
                yield go("copy" if is_known else "reload", version=world.version)
        case "reload":
            yield go("copy", record=world.record)
        case "copy" if me.version != world.version:
            yield go("choose")
        case "copy":
            is_public = me.record.is_public and me.version not in me.record.protected and me.job != PRIVATE
            yield finish(world._replace(copy=me.version, is_copy_public=is_public))


def search(design: Design, jobs: str) -> tuple[int, bool]:
    """Return the number of states that were visited, and whether one of them has a leak."""
    # Each state also has the versions that are confidential, and whether the last committed options grant access.
    pending = [(World(tuple(map(Process, jobs))), frozenset[int](), True)]
    seen = set(pending)
    while pending:
        world, confidential, is_granted = pending.pop()
        if world.is_copy_public and world.copy in confidential:
            return len(seen), True
        for token, job in enumerate(jobs):
            for after in advance(design, world, token):
                state = after, confidential, is_granted
                if after.version != world.version:
                    grants = job == GRANTS or (is_granted and job != WITHDRAWS)
                    state = after, confidential | {token} if job == PRIVATE or not grants else confidential, grants
                if state not in seen:
                    seen.add(state)
                    pending.append(state)
    return len(seen), False


def check(design: Design) -> tuple[int, str]:
    """Like `search`, for all scenarios. Returns the first that has a leak."""
    total = 0
    for jobs in SCENARIOS:
        states, has_leak = search(design, jobs)
        total += states
        if has_leak:
            return total, jobs
    return total, ""


if __name__ == "__main__":
    is_as_expected = True
    for title, each_design in ({"the protocol": SOUND} | UNSOUND).items():
        count, found = check(each_design)
        print(f"{title}: {count:,} states; {f'a leak with jobs {found!r}' if found else 'no leak'}")
        is_as_expected &= bool(found) == (title in UNSOUND)
    raise SystemExit(not is_as_expected)
