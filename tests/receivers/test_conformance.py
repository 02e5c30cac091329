"""Check that the conformance kit detects each defective receiver in ``bad_receivers.py`` and accepts correct ones.

``CAUGHT`` maps each defective receiver to kit tests that must fail for it. Other tests may fail too. A parametrized
test counts as failed if any of its variants fails.
"""

import importlib.util
import os
import subprocess
import sys
import xml.etree.ElementTree as ET
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).parents[2]
BAD: Final = ROOT / "tests" / "tools" / "bad_receivers.py"

STOPPED: Final = "test_no_older_request_gets_in_after_a_claim_at_whatever_line_it_was_stopped"
STOPPED_OLDER: Final = f"{STOPPED}[write]"
STOPPED_COPY: Final = "test_of_two_copies_at_once_one_is_applied_at_whatever_line_the_other_was_stopped"
STOPPED_EARLIER: Final = "test_no_earlier_request_of_the_same_holder_gets_in_after_a_later_one"
RANDOM: Final = "test_random_requests_of_several_holders_are_judged_by_the_rule"
TABLE: Final = "test_the_shared_table"
EXACT: Final = "test_tokens_are_compared_exactly"
RESTART: Final = "test_a_token_below_the_mark_is_refused_after_a_restart"
FAILED: Final = "test_a_change_that_fails_is_no_duplicate_when_it_is_sent_again"
NEWER: Final = "test_a_mark_of_a_newer_format_refuses_everything"
RESET: Final = "test_a_mark_is_reset_on_purpose_and_on_record"
PROCESSES: Final = "test_processes_with_tokens_in_any_order_never_get_an_older_one_in"
KILLED: Final = "test_what_killed_clients_had_been_acknowledged_is_there_and_nothing_is_left_locked"
ZOMBIE: Final = "test_a_holder_that_wakes_up_late_is_refused"
LATE: Final = "test_a_delayed_request_of_the_same_holder_is_refused"

CAUGHT: Final[Mapping[str, list[str]]] = {
    # The most severe defects
    "AdmitsRandomTokens": [EXACT, RANDOM],
    "ForgetsOnRestart": [RESTART, "test_duplicates_are_still_duplicates_after_a_restart"],
    "ChecksAndWritesInTwoSteps": [STOPPED_OLDER, STOPPED_COPY, STOPPED_EARLIER],
    "ComparesAsFloats": [EXACT, RANDOM],
    # Token comparison
    "ComparesAsText": [EXACT, RANDOM],
    "AcceptsTheTokenBelow": [EXACT, RANDOM],
    "AcceptsAnotherHolderOfTheToken": ["test_the_same_token_of_another_holder_is_a_collision", RANDOM],
    "AllowsStaleReads": ["test_an_older_holder_may_not_even_read_after_a_newer_write", RANDOM],
    "LetsReadersWrite": ["test_a_reader_changes_nothing", RANDOM],
    "ReadClaimLowersMark": ["test_a_readers_claim_never_lowers_the_mark", RANDOM],
    "ReadClaimRaisesWritten": ["test_a_readers_claim_leaves_what_was_written", RANDOM],
    "RefusesWithoutReason": [EXACT, RANDOM],
    # Lock pinning and data without a mark
    "DoesNotPinTheLock": ["test_a_resource_stays_with_its_first_lock", TABLE],
    "PinsTheNamespaceOnly": ["test_a_resource_stays_with_its_first_lock", RANDOM],
    "TakesUnfencedData": ["test_data_that_was_there_before_is_refused_until_it_is_adopted", RANDOM],
    "AdoptsWithoutTheData": ["test_data_that_was_there_before_is_refused_until_it_is_adopted", RANDOM],
    "IgnoresLostClaims": ["test_a_handle_notices_that_the_store_has_forgotten_its_claim", RANDOM],
    # Atomicity and durability
    "DeletesInTwoSteps": [f"{STOPPED}[delete]", STOPPED_COPY],
    "ClaimsInTwoSteps": [f"{STOPPED}[claim]"],
    "PutsDataAndMarkInTwoSteps": [STOPPED_OLDER, STOPPED_EARLIER],
    "ReleasesLockBriefly": [STOPPED_OLDER, STOPPED_COPY, STOPPED_EARLIER],
    "LocksOnlyExistingMarks": ["test_of_two_first_requests_the_newer_one_stays_at_whatever_line_the_older_was_stopped"],
    "DoesNotFlushClaims": [RESTART],
    "DoesNotFlushWrites": [RESTART],
    "DoesNotClaim": [ZOMBIE, STOPPED_OLDER],
    "DeletesTheMarkWithTheData": ["test_deleting_the_data_never_deletes_the_mark", RESTART],
    "RecordsTheOpWithoutItsData": [FAILED],
    "WritesHalfOfAFailedChange": [FAILED, "test_a_handle_goes_on_after_a_change_that_failed"],
    "ChangesTheMarkOnARefusal": [EXACT, RANDOM],
    "ChangesTheDataOnARefusal": [EXACT, RANDOM],
    # Ordering and duplicates
    "ReappliesDuplicates": ["test_the_same_request_delivered_twice_is_applied_once", STOPPED_COPY],
    "AcknowledgesOutOfOrder": [LATE, "test_a_claim_stops_the_own_late_writes"],
    "AcknowledgesAnotherPayload": [LATE, RANDOM],
    "ForgetsReplies": ["test_a_deletion_delivered_twice_has_the_same_reply", STOPPED_COPY],
    "RejectsDuplicates": ["test_the_same_request_delivered_twice_is_applied_once", RANDOM],
    "TrustsCachedMark": ["test_a_client_that_was_overtaken_gets_nothing_late_in"],
    "CountsOpsIn32Bits": ["test_numbers_may_have_gaps", RANDOM],
    "DoesNotCountClaims": ["test_a_claim_stops_the_own_late_writes", RANDOM],
    # Errors, names, formats and resets
    "RaisesRetryableRejection": [EXACT, ZOMBIE],
    "ReportsWrongMark": ["test_a_refusal_tells_what_was_sent_and_what_the_store_knows", ZOMBIE],
    "FoldsNames": ["test_any_name_is_a_resource_of_its_own"],
    "ReadsNewerFormats": [NEWER],
    "ReadsNoEarlierFormat": ["test_a_mark_of_an_earlier_format_is_read"],
    "IgnoresCorruptMark": [NEWER, "test_a_mark_that_cannot_be_read_refuses_everything"],
    "ResetsUnconditionally": ["test_a_reset_loses_to_a_claim_that_comes_between"],
    "DoesNotFlushResets": ["test_a_reset_and_its_record_stay_through_a_restart"],
    "KeepsNoRecordOfResets": [RESET, "test_a_second_reset_is_a_second_record"],
    # Async receivers and multiple processes
    "TwoStepsAsync": [STOPPED_OLDER, STOPPED_COPY],
    "ExcludesThreadsOnly": [PROCESSES],
    "LeaksLock": [KILLED],
}
# Only the listed tests run for these correct receivers, because similar receivers already run the full kit.
PASSED: Final[Mapping[str, list[str]]] = {
    "GoodAsync": CAUGHT["TwoStepsAsync"],
    "GoodFileBacked": [PROCESSES, KILLED],
}

# `make test-all` checks only these defective receivers. `make long` checks all of them.
SAMPLE: Final = ("ForgetsOnRestart", "DoesNotClaim", "ReappliesDuplicates", "ComparesAsFloats")

Outcomes = Mapping[str, Mapping[str, bool]]


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> Outcomes:
    tests = [f"{BAD}::Test{bad}::{test}" for bad, tests in CAUGHT.items() for test in tests]
    tests += [f"{BAD}::Test{good}" for good in ("Good", "GoodAsync")]
    tests += [f"{BAD}::TestGoodFileBacked::{test}" for test in (PROCESSES, KILLED)]
    return run_kit(tests, tmp_path_factory.mktemp("kit"))


def run_kit(tests: list[str], directory: Path) -> Outcomes:
    """Run the tests in a subprocess and return which of them passed for each receiver."""
    report = directory / "report.xml"
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--tb=no",
        "-p",
        "no:cacheprovider",
        f"--junitxml={report}",
        *tests,
    ]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    run = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=250, check=False)
    assert run.returncode == pytest.ExitCode.TESTS_FAILED, run.stdout + run.stderr
    found: defaultdict[str, dict[str, bool]] = defaultdict(dict)
    for case in ET.parse(report).iter("testcase"):
        receiver = case.attrib["classname"].rpartition(".Test")[2]
        passed = case.find("failure") is None and case.find("error") is None
        name = case.attrib["name"]
        for key in {name, name.partition("[")[0]}:
            found[receiver][key] = found[receiver].get(key, True) and passed
    return found


@pytest.mark.slow
def test_kit_distinguishes_good_receiver_from_sample_of_bad_ones(tmp_path: Path) -> None:
    expected = {(kit, test): kit == "Good" for bad in SAMPLE for test in CAUGHT[bad] for kit in (bad, "Good")}
    found = run_kit([f"{BAD}::Test{kit}::{test}" for kit, test in expected], tmp_path)
    assert {(kit, test): found[kit][test] for kit, test in expected} == expected


@pytest.mark.parametrize("bad", CAUGHT)
@pytest.mark.long
def test_bad_receiver_fails_kit(outcomes: Outcomes, bad: str) -> None:
    assert {test: outcomes[bad][test] for test in CAUGHT[bad]} == dict.fromkeys(CAUGHT[bad], False)


@pytest.mark.long
def test_good_receiver_passes_kit(outcomes: Outcomes) -> None:
    assert [test for test, passed in outcomes["Good"].items() if not passed] == []
    assert len(outcomes["Good"]) > 50


@pytest.mark.parametrize("good", PASSED)
@pytest.mark.long
def test_good_receiver_passes_tests_that_catch_bad_receivers(outcomes: Outcomes, good: str) -> None:
    assert {test: outcomes[good][test] for test in PASSED[good]} == dict.fromkeys(PASSED[good], True)


def test_every_bad_receiver_has_expected_failures() -> None:
    spec = importlib.util.spec_from_file_location("bad_receivers", BAD)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    kits = {name.removeprefix("Test") for name in vars(module) if name.startswith("Test")}
    assert kits - {"Good", *PASSED} == CAUGHT.keys()
