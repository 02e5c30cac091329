"""Follow the start pages on three booted Debian machines, and check that reboots lose and double no job."""

import argparse
import os
import shlex
import sys
import tempfile
from pathlib import Path

from tests.tools.pages import ROOT

from .isolation import defer_signals, run_isolated

RELEASES = {"debian-12": "bookworm", "debian-13": "trixie"}


def parse_arguments():
    parser = argparse.ArgumentParser(prog="make test-booted", description=__doc__)
    parser.add_argument("releases", nargs="*", default=list(RELEASES), help=f"default: {' '.join(RELEASES)}")
    parser.add_argument("--downloads", type=os.path.realpath, metavar="DIRECTORY", help="keep the downloads there")
    arguments = parser.parse_args()
    for release in arguments.releases:
        if release not in RELEASES:
            parser.error(f"unknown release {release!r}; choose from: {' '.join(RELEASES)}")
    if arguments.downloads and shlex.quote(arguments.downloads) != arguments.downloads:
        parser.error("debootstrap needs a directory without spaces or special characters in its path")
    return arguments


def download(release, downloads, log):
    suite = RELEASES[release]
    with log.open("w") as output:
        command = [Path(__file__).with_name("download.sh"), downloads, suite, sys.executable]
        if not run_isolated(command, online=True, output=output):
            sys.exit(f"{log.read_text()[-3000:]}\nThe download of {release} failed.")
    return downloads / suite


def passes(release, downloads):
    (ROOT / "build/booted").mkdir(parents=True, exist_ok=True)
    logs = Path(tempfile.mkdtemp(prefix=f"{release}.", dir=ROOT / "build/booted"))
    print(f"== {release}; the logs are in {logs}", flush=True)
    # /tmp can be a tmpfs, which the health check rejects for a file store.
    with tempfile.TemporaryDirectory(prefix="zkfence-booted.", dir="/var/tmp") as disks:
        # download.sh deletes incomplete parts, so it gets a subdirectory that has none of the user's files.
        base = download(release, Path(downloads or disks, "zkfence-downloads"), logs / "download.log")
        return run_isolated([sys.executable, "-m", "tests.booted.scenario", base, disks, logs])


def main():
    arguments = parse_arguments()
    defer_signals()
    results = {release: passes(release, arguments.downloads) for release in arguments.releases}
    for release, passed in results.items():
        print(release, "passed" if passed else "failed")
    return 0 if all(results.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
