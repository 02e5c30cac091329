"""The developer's settings do not reach the tests."""

import json
import os
import subprocess
import sys

from .conftest import ROOT

SETTINGS = {
    "PGSSLMODE": "verify-full",
    "MYSQL_PWD": "secret",
    "REDISCLI_AUTH": "secret",
    "AWS_PROFILE": "production",
    "AZURE_STORAGE_ACCOUNT_KEY": "secret",
    "GOOGLE_APPLICATION_CREDENTIALS": "/missing.json",
    "ETCD_DATA_DIR": "/missing",
    "JDK_JAVA_OPTIONS": "-XX:+Unknown",
    "DJANGO_SETTINGS_MODULE": "missing",
    "FORCE_COLOR": "1",
    "ZKFENCE_ZK_TLS": "true",
}


def run(*arguments, **environment):
    ran = subprocess.run(
        [sys.executable, *arguments], cwd=ROOT, env=os.environ | SETTINGS | environment, capture_output=True, text=True
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def test_tests_pass_with_the_developers_settings(tmp_path, closed_address):
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws/config").write_text("boto3 fails if it reads this")
    tests = ["tests/receivers/test_enum_arguments.py", "-k", "str_enum or isolation or bucket"]  # one for each server
    run("-m", "pytest", *tests, HOME=str(tmp_path), http_proxy=f"http://{closed_address}", no_proxy="", NO_PROXY="")


def test_choice_of_servers_and_proxy_for_downloads_are_kept():
    kept = {"JAVA_HOME": "/jdk", "ZKFENCE_ETCD": "/etcd", "https_proxy": "http://proxy.example"}
    show = "import json, os, tests.conftest; print(json.dumps(dict(os.environ)))"

    found = json.loads(run("-c", show, no_proxy="mirror.example", **kept))

    assert kept.items() <= found.items()
    assert not SETTINGS.items() & found.items()
    assert found["no_proxy"] == "127.0.0.1,localhost,mirror.example"
