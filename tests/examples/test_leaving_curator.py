"""Run the code of docs/locks/leaving-kazoo.md against workers that use the real Curator."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import zkfence
from zkfence.testing._installation import DEBIAN_JARS, find_installation

from ..tools.pages import blocks, page_path
from ..tools.waiting import eventually

BLOCKS = [block.code for block in blocks(page_path("leaving-kazoo.md"))]
PATH = "/locks/report-7"


def documented(text: str, **names: object) -> dict[str, object]:
    """Run the page's block that contains ``text``, with the replacement that the page prescribes for Curator."""
    [code] = [block for block in BLOCKS if text in block]
    code = "\n".join(line for line in code.splitlines() if "zkfence.connect" not in line)
    exec(code.replace("zk.Lock(", "CuratorLock(zk, "), names)
    return names


CuratorLock = documented("class CuratorLock")["CuratorLock"]


class Curator:
    """Controls a CuratorHolder process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def acquire(self, recipe: str = "mutex", *, namespace: str = "", path: str = PATH, seconds: int = 0) -> bool:
        return {"true": True, "false": False}[self._call(f"acquire {recipe} {namespace} {path} {seconds}")]

    def release(self) -> None:
        assert self._call("release") == "released"

    def _call(self, command: str) -> str:
        print(command, file=self._process.stdin, flush=True)
        return self._process.stdout.readline().strip()


@pytest.fixture(scope="module")
def classpath(tmp_path_factory):
    classes = tmp_path_factory.mktemp("classes")
    path = os.pathsep.join(map(str, [classes, DEBIAN_JARS / "curator-recipes.jar", DEBIAN_JARS / "slf4j-nop.jar"]))
    source = Path(__file__).with_name("tools") / "CuratorHolder.java"
    subprocess.run(["javac", "--release", "11", "-d", classes, "-cp", path, source], check=True)
    return path


@pytest.fixture
def curator(zookeeper, classpath):
    command = [find_installation().java, "-Xmx64m", "-XX:TieredStopAtLevel=1", "-cp", classpath, "CuratorHolder"]
    # The Makefile passes a class archive for ZooKeeper's class path. With another one, Java warns on standard output.
    environment = {name: value for name, value in os.environ.items() if name != "JDK_JAVA_OPTIONS"}
    with subprocess.Popen(
        [*command, zookeeper], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as process:
        yield Curator(process)
        process.kill()


@pytest.mark.parametrize(("recipe", "namespace"), [("mutex", ""), ("mutex", "shop"), ("multi", "")])
def test_each_side_waits_for_the_other(zk, curator, recipe, namespace):
    path = f"/{namespace}{PATH}" if namespace else PATH
    lock = CuratorLock(zk, path, "zkfence")

    def wait_until_queued():
        eventually(lambda: len(zk.get_children(path)) == 2, "the second contender is queued")

    with ThreadPoolExecutor(1) as background:
        assert curator.acquire(recipe, namespace=namespace, seconds=60)
        assert not lock.acquire(blocking=False)
        python = background.submit(lock.acquire, timeout=60)
        wait_until_queued()
        assert not python.done()
        curator.release()
        assert python.result()

        assert not curator.acquire(recipe, namespace=namespace)
        java = background.submit(curator.acquire, recipe, namespace=namespace, seconds=60)
        wait_until_queued()
        assert not java.done()
        lock.release()
        assert java.result()


def test_order_does_not_depend_on_the_random_node_names(zk, curator):
    for _ in range(20):
        with CuratorLock(zk, PATH):
            assert not curator.acquire()
        assert curator.acquire()
        assert not CuratorLock(zk, PATH).acquire(blocking=False)
        curator.release()


def test_lock_recreates_the_path_that_curator_left_to_be_deleted(zk, curator):
    lock = CuratorLock(zk, PATH)
    assert curator.acquire()
    assert not lock.acquire(blocking=False)
    curator.release()
    eventually(lambda: not zk.exists("/locks"), "ZooKeeper deletes the empty containers")

    with lock:
        assert not curator.acquire()


def test_migration_and_rollback(zk, zookeeper, curator):
    def step(text, zk=zk, report=print):
        documented(text, zk=zk, zkfence=zkfence, CuratorLock=CuratorLock, print=report)

    reports = []
    step("old.node", report=lambda *_: reports.append(curator.acquire()))
    assert reports == [False]

    assert curator.acquire()
    step(".contenders())", report=reports.append)
    [old_worker] = reports[-1]
    assert old_worker != "zkfence"
    curator.release()

    with zkfence.connect(zookeeper, session_timeout=30.0) as operator:
        step("ephemeral=False", operator)
    assert not curator.acquire()

    step("zk.delete(")
    assert curator.acquire()


def test_warnings_about_other_locks_hold(zk, curator):
    assert curator.acquire()
    assert zk.Lock(PATH).contenders() == []
    assert zk.Lock(PATH).acquire(blocking=False)

    for recipe in ("read", "write", "semaphore"):
        assert curator.acquire(recipe, path=f"/{recipe}", seconds=60)
        assert CuratorLock(zk, f"/{recipe}").acquire(blocking=False)
