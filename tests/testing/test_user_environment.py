"""The servers start in users' projects, which lack the clean environment of these tests."""

import os
import random
import shutil
import tempfile
from contextlib import chdir
from pathlib import Path
from zipfile import ZipFile

import pytest

from zkfence.testing import LocalEnsemble, LocalEtcd
from zkfence.testing._installation import find_installation
from zkfence_receivers.testing import (
    LocalMariaDB,
    LocalPgBouncer,
    LocalPostgres,
    LocalRedis,
    LocalRedisCluster,
    LocalRedisSentinel,
    LocalS3,
)
from zkfence_receivers.testing._postgres import find_postgres
from zkfence_receivers.testing._redis import find_redis_server

pytestmark = pytest.mark.slow


@pytest.fixture
def checkout():
    """A working directory that unprivileged servers can enter. Like those of CI matrix jobs, its name has a "="."""
    with tempfile.TemporaryDirectory(prefix="os=linux-", dir="/var/tmp") as directory, chdir(directory):
        Path(directory).chmod(0o755)
        yield Path(directory).resolve()


@pytest.mark.parametrize(
    ("variable", "kind"),
    [
        ("ZKFENCE_REDIS_SERVER", LocalRedis),
        ("ZKFENCE_POSTGRES_BIN", LocalPostgres),
        ("ZKFENCE_PGBOUNCER", LocalPgBouncer),
        ("ZKFENCE_MARIADB_BIN", LocalMariaDB),
        ("ZKFENCE_ETCD", LocalEtcd),
        ("ZKFENCE_WEED", LocalS3),
    ],
)
def test_server_starts_from_a_relative_path(zkfence_postgres, checkout, monkeypatch, variable, kind):
    server = kind(zkfence_postgres) if kind is LocalPgBouncer else kind()
    binary = Path(server._find())
    (checkout / "tools").symlink_to(binary.parent)
    monkeypatch.setenv(variable, "tools" if kind is LocalPostgres else f"tools/{binary.name}")
    with server:
        assert server.running


def test_postgres_can_be_in_the_working_directory(checkout):
    (checkout / "postgres").symlink_to(find_postgres())
    assert find_postgres(".") == f"{checkout}/postgres"


@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("ZOOKEEPER_HOME", "."),
        ("ZKFENCE_ZOOKEEPER_CLASSPATH", "conf:lib/*"),
        ("JAVA_HOME", "jre"),
        ("PATH", "jre/bin"),
    ],
)
def test_zookeeper_starts_from_a_relative_path(checkout, monkeypatch, variable, value):
    installed = find_installation()
    (checkout / "jre").symlink_to(Path(installed.java).parents[1])
    (checkout / "lib").mkdir()
    # A manifest preserves the order of the installed jars, which "lib/*" would not.
    entries = map(Path, installed.classpath.split(os.pathsep))
    jars = "\n  ".join(jar.as_uri() for entry in entries for jar in entry.parent.glob(entry.name))
    with ZipFile(checkout / "lib/zookeeper.jar", "w") as archive:
        archive.writestr("META-INF/MANIFEST.MF", f"Manifest-Version: 1.0\nClass-Path: {jars}\n")
    monkeypatch.delenv("ZKFENCE_ZOOKEEPER_CLASSPATH" if "ZOOKEEPER" in variable else "JAVA_HOME", raising=False)
    monkeypatch.setenv(variable, value)
    with LocalEnsemble() as ensemble:
        assert ensemble.nodes[0].role() == "standalone"


@pytest.mark.parametrize("variable", ["LANG", "LC_COLLATE", "LC_ALL"])
def test_redis_and_sentinel_start_if_the_locale_is_not_installed(monkeypatch, variable):
    """Only Redis 7.2 and later reject such a locale, so `make test-current` runs this too."""
    monkeypatch.setenv(variable, "zz_ZZ.UTF-8")
    with LocalRedisSentinel() as servers, servers.master.client() as client:
        assert client.ping()


@pytest.mark.skipif(not shutil.which("locale"), reason="needs the locale command")
def test_redis_keeps_its_collation_if_only_another_locale_is_missing(tmp_path, monkeypatch):
    wrapper = tmp_path / "redis-server"
    wrapper.write_text(f'#!/bin/sh\necho "${{LC_ALL:-$LANG}}" >locale\nexec "{find_redis_server()}" "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("LANG", "C.UTF-8")
    monkeypatch.setenv("LC_TIME", "zz_ZZ.UTF-8")
    with LocalRedis(executable=wrapper) as server:
        assert (server.folder / "locale").read_text() == "C.UTF-8\n"


def test_clusters_start_although_their_workers_use_the_same_seed(request):
    state = random.getstate()
    request.addfinalizer(lambda: random.setstate(state))
    random.seed(42)
    first = LocalRedisCluster(masters=1)
    random.seed(42)
    with LocalRedisCluster(masters=1) as second, first:
        assert all(node.running for node in first.nodes + second.nodes)
