"""Combines the results of `can_retry` for jobs without and with an id."""

from zkfence import can_retry

ALWAYS, WITH_AN_ID, NEVER = "always", "with an id", "never"


def verdict(error):
    results = can_retry(error), can_retry(error, idempotent=True)
    return {(True, True): ALWAYS, (False, True): WITH_AN_ID, (False, False): NEVER}[results]


def verdict_of(job, *arguments):
    try:
        job(*arguments)
    except Exception as error:
        return verdict(error)
    raise AssertionError("the job did not fail")
