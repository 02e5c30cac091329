"""Isolates the tests from the developer's shell and home directory.

Drivers, servers and command-line tools read hundreds of variables and files, which can name real servers and
credentials. So the tests inherit only what is listed here.
"""

import os
import shutil
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

_INHERITED_VARIABLES = (
    # The choice of test servers, and the tests' own options.
    *("JAVA_HOME", "ZOOKEEPER_HOME", "ZKFENCE_ZOOKEEPER_CLASSPATH", "ZKFENCE_REDIS_SERVER", "ZKFENCE_VALKEY_SERVER"),
    *("ZKFENCE_POSTGRES_BIN", "ZKFENCE_PGBOUNCER", "ZKFENCE_MARIADB_BIN", "GALERA_PROVIDER", "ZKFENCE_ETCD"),
    *("ZKFENCE_WEED", "ZKFENCE_KILLS", "ZKFENCE_TEST_CLASS_ARCHIVE", "DOCKER_*", "TESTCONTAINERS_*"),
    *("ZKFENCE_MINIO", "ZKFENCE_CEPH_*", "PYTEST_*", "COVERAGE_*", "CI"),
    # What programs need in order to start, also through a version manager.
    *("PATH", "LD_LIBRARY_PATH", "TMPDIR", "USER", "LOGNAME", "ASDF_*", "MISE_*"),
    *("PYTHONPATH", "PYTHONHOME", "PYTHONHASHSEED", "PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX"),
    # The container tests download packages to build their images.
    *("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"),
)
# The files of Docker, git and version managers, relative to the home directory.
_INHERITED_FILES = (
    *(".docker", ".testcontainers.properties", ".gitconfig"),
    *(".asdf", ".tool-versions", ".config/mise", ".local/share/mise", ".volta"),
)
_HOME = Path(__file__).parents[2] / "build" / "test-home"
# The set-up unpacks MariaDB here if its packages conflict with an installed MySQL.
_UNPACKED_MARIADB = Path("/opt/zkfence-mariadb/mariadbd")


def isolate():
    """Replace the environment of this process and its children. A child may call this again."""
    _make_home()
    no_proxy = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    for name in list(os.environ):
        is_unused_proxy = no_proxy == "*" and name.lower().endswith("_proxy")  # a list cannot contain that wildcard
        if is_unused_proxy or not any(fnmatchcase(name, pattern) for pattern in _INHERITED_VARIABLES):
            del os.environ[name]
    no_proxy = ",".join(sorted({*no_proxy.split(","), "localhost", "127.0.0.1"} - {"", "*"}))
    os.environ.update(HOME=str(_HOME), LANG="C.UTF-8", TERM="xterm", no_proxy=no_proxy, NO_PROXY=no_proxy)
    # By default, clients also find credentials in the instance metadata service and the Kerberos ticket cache.
    os.environ.update(AWS_EC2_METADATA_DISABLED="true", KRB5CCNAME="MEMORY:")
    if archive := os.environ.get("ZKFENCE_TEST_CLASS_ARCHIVE"):
        os.environ["JDK_JAVA_OPTIONS"] = f'-XX:SharedArchiveFile="{archive}"'
    if _UNPACKED_MARIADB.exists() and not shutil.which("mariadb-install-db"):
        os.environ.setdefault("ZKFENCE_MARIADB_BIN", str(_UNPACKED_MARIADB))


def _make_home():
    _HOME.mkdir(parents=True, exist_ok=True)
    for name in _INHERITED_FILES:
        with suppress(FileExistsError, PermissionError):
            if (original := Path.home() / name).exists():
                (_HOME / name).parent.mkdir(parents=True, exist_ok=True)
                (_HOME / name).symlink_to(original)
