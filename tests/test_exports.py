"""Tests for the packages' public exports and optional imports."""

import importlib
import inspect
import json
import pickle
import re
import subprocess
import sys
import typing
from importlib.metadata import version
from types import FunctionType
from unittest.mock import Mock

import pytest

from zkfence_receivers._shared import _exports

PACKAGES = [
    "zkfence",
    "zkfence.aio",
    "zkfence.etcd",
    "zkfence.events",
    "zkfence.telemetry",
    "zkfence.testing",
    "zkfence.verify",
    "zkfence_receivers",
    "zkfence_receivers.aio",
    "zkfence_receivers.conformance",
    "zkfence_receivers.endpoints",
    "zkfence_receivers.events",
    "zkfence_receivers.testing",
    "zkfence_receivers.words",
]
NAMES = [(package, name) for package in PACKAGES for name in importlib.import_module(package).__all__]


@pytest.mark.parametrize("package", PACKAGES)
def test_all_is_sorted_and_complete(package: str) -> None:
    module = importlib.import_module(package)
    exported = list(module.__all__)
    assert exported == sorted(exported, key=lambda name: (not name.isupper(), not name[0].isupper(), name))
    public = {
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", "").startswith(package.partition(".")[0])
    }
    assert public <= set(exported)
    assert set(dir(module)) >= set(exported)


@pytest.mark.parametrize(("package", "name"), NAMES)
def test_public_name_has_public_module(package: str, name: str) -> None:
    value = getattr(importlib.import_module(package), name)
    if not isinstance(value, type | FunctionType):
        return

    assert value.__module__ in PACKAGES
    assert getattr(importlib.import_module(value.__module__), name) is value
    assert pickle.loads(pickle.dumps(value)) is value


@pytest.mark.parametrize("package", PACKAGES)
def test_annotations_resolve(package):
    module = importlib.import_module(package)
    values = [getattr(module, name) for name in module.__all__]
    for kind in [each for each in values if isinstance(each, type)]:
        members = [inspect.getattr_static(kind, name) for name in dir(kind) if name == "__init__" or name[0] != "_"]
        values += [getattr(each, "fget", getattr(each, "__func__", each)) for each in members]
    for value in values:
        if isinstance(value, typing.TypeAliasType):
            assert value.__value__
        elif isinstance(value, type | FunctionType) and value.__module__.startswith("zkfence"):
            typing.get_type_hints(value)


def test_traceback_shows_public_module() -> None:
    code = "from zkfence_receivers.words import Token; Token.parse('none')"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "\nzkfence_receivers.InvalidToken: " in done.stderr


WITHOUT_EXTRAS = """
import json, sys
from importlib import import_module
absent = ["botocore", "opentelemetry", "psycopg", "pymysql", "pytest", "redis", "rich", "starlette", "typer", "urllib3"]
sys.modules.update(dict.fromkeys(absent))
errors = {}
for package in sys.argv[1:]:
    try:
        names = import_module(package).__all__
    except ImportError as error:
        errors[package] = str(error)
        continue
    for name in names:
        try:
            getattr(import_module(package), name)
        except ImportError as error:
            errors[f"{package}.{name}"] = str(error)
print(json.dumps(errors))
"""


@pytest.mark.slow
def test_missing_extra_error_names_the_extra() -> None:
    done = subprocess.run([sys.executable, "-c", WITHOUT_EXTRAS, *PACKAGES], capture_output=True, text=True, check=True)
    extras = {
        name: re.findall(r"needs .*pip install 'zkfence\[(\w+)]'", message)
        for name, message in json.loads(done.stdout).items()
    }
    assert extras == {
        "zkfence.etcd": ["http"],
        "zkfence.telemetry": ["metrics"],
        "zkfence_receivers.HttpReceiver": ["http"],
        "zkfence_receivers.MySQLHandle": ["mysql"],
        "zkfence_receivers.MySQLReceiver": ["mysql"],
        "zkfence_receivers.PostgresHandle": ["postgres"],
        "zkfence_receivers.PostgresReceiver": ["postgres"],
        "zkfence_receivers.RedisHandle": ["redis"],
        "zkfence_receivers.RedisReceiver": ["redis"],
        "zkfence_receivers.S3Receiver": ["s3"],
        "zkfence_receivers.aio.PostgresHandle": ["postgres"],
        "zkfence_receivers.aio.PostgresReceiver": ["postgres"],
        "zkfence_receivers.aio.RedisHandle": ["redis"],
        "zkfence_receivers.aio.RedisReceiver": ["redis"],
        "zkfence_receivers.conformance": ["testing"],
        "zkfence_receivers.gateway": ["gateway"],
    }


@pytest.mark.slow
@pytest.mark.parametrize("package", ["zkfence_receivers", "zkfence_receivers.aio"])
@pytest.mark.parametrize(("driver", "extra"), [("redis", "redis"), ("psycopg", "postgres"), ("pymysql", "mysql")])
def test_url_of_a_store_without_its_driver_names_the_extra(package, driver, extra):
    program = (
        f"import sys, {package}; sys.modules[{driver!r}] = None; {package}.open_receiver('{extra}://127.0.0.1:1/0')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert f"pip install 'zkfence[{extra}]'" in done.stderr


DRIVERS = ["_sqlite3", "boto3", "botocore", "obstore", "psycopg", "psycopg_pool", "pymysql", "redis", "starlette"]
WITHOUT_DRIVERS = f"""
import sys
sys.modules.update(dict.fromkeys(sys.argv[1:]))
import zkfence_receivers.aio
listed = [(package, dir(package)) for package in (zkfence_receivers, zkfence_receivers.aio)]
assert not any(map(sys.modules.get, {DRIVERS}))
for package, names in listed:
    for name in package.__all__:
        try:
            getattr(package, name)
        except ImportError:
            assert name not in names, name
        else:
            assert name in names, name
"""


@pytest.mark.slow
@pytest.mark.parametrize("missing", [*DRIVERS, "urllib3 botocore", "uvicorn"])
def test_dir_lists_exactly_the_importable_names_without_importing_drivers(missing):
    subprocess.run([sys.executable, "-c", WITHOUT_DRIVERS, *missing.split()], check=True)


def test_dir_omits_the_names_of_a_redis_py_that_is_too_old(monkeypatch):
    monkeypatch.setattr(_exports, "version", lambda name: "5.3.1")
    assert {"RedisReceiver", "PostgresReceiver"} & set(dir(sys.modules["zkfence_receivers"])) == {"PostgresReceiver"}


def test_dir_accepts_a_mocked_driver(monkeypatch):
    monkeypatch.setitem(sys.modules, "redis", Mock())
    assert "RedisReceiver" in dir(sys.modules["zkfence_receivers"])


@pytest.mark.parametrize(
    ("module", "absent"),
    [
        (
            "zkfence_receivers",
            ["kazoo", "zkfence", "redis", "psycopg", "boto3", "sqlite3", "asyncio", "pytest", "typer", "rich"],
        ),
        ("zkfence.etcd", ["kazoo", "zkfence._session._session"]),
        ("zkfence", ["redis", "typer", "rich", "zkfence.aio"]),
        (
            "zkfence.testing.plugin",  # loaded by every pytest run once zkfence is installed
            ["kazoo", "ssl", "zkfence.testing._ensemble", "zkfence_receivers.testing", "zkfence_receivers._files"],
        ),
    ],
)
def test_import_does_not_load_optional_modules(module: str, absent: list[str]) -> None:
    code = f"import sys, {module}; sys.exit(', '.join(set({absent!r}) & set(sys.modules)) or 0)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_version_is_looked_up_only_on_demand() -> None:
    code = "import sys, zkfence; print('importlib.metadata' in sys.modules, zkfence.__version__)"
    printed = subprocess.check_output([sys.executable, "-c", code], text=True)
    assert printed == f"False {version('zkfence')}\n"
