"""A stand-in for Apache's archive, which the machines cannot reach.

Its release has the name that the set-up page asks for and Apache's layout, but the jars of `make test-current`.
"""

import hashlib
import re
import tarfile
import threading
import zipfile
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.drills.tools.procedures import code_blocks

from .network import BRIDGE_ADDRESS

ARCHIVE = "https://archive.apache.org"
STAND_IN = f"http://{BRIDGE_ADDRESS}:8001"


class Release:
    """Builds the release in ``directory``. ``version`` is what its servers report."""

    def __init__(self, classpath, directory):
        [block] = code_blocks("setup-zookeeper.md", "Install ZooKeeper")
        [requested] = re.findall(r"version=([\d.]+)", block)
        self._directory = directory
        self.home = directory / f"apache-zookeeper-{requested}-bin"
        self.file = directory / f"dist/zookeeper/zookeeper-{requested}/{self.home.name}.tar.gz"
        jars = [jar for jar in map(Path, classpath.split(":")) if jar.exists()]
        self.version = _version_of(jars)
        (self.home / "conf").mkdir(parents=True)
        (self.home / "lib").mkdir()
        for jar in jars:
            _copy_without_manifest(jar, self.home / "lib" / jar.name)
        self._pack()

    def _pack(self):
        self.file.parent.mkdir(parents=True)
        with tarfile.open(self.file, "w:gz", compresslevel=1) as archive:
            archive.add(self.home, self.home.name, filter=_owned_by_packager)
        digest = hashlib.sha512(self.file.read_bytes()).hexdigest()
        Path(f"{self.file}.sha512").write_text(f"{digest}  {self.file.name}\n")

    def serve(self):
        server = ThreadingHTTPServer((BRIDGE_ADDRESS, 8001), partial(_QuietHandler, directory=self._directory))
        threading.Thread(target=server.serve_forever, daemon=True).start()


class _QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


def _owned_by_packager(member):
    """tar gives root's extracted files this owner, unless the page prevents that."""
    member.uid = 1000
    member.uname = "packager"
    return member


def _version_of(jars):
    [server] = (jar for jar in jars if jar.name == "zookeeper.jar")
    with zipfile.ZipFile(server) as jar:
        return re.search(rb"\d+\.\d+\.\d+", jar.read("org/apache/zookeeper/version/VersionInfoMain.class"))[0].decode()


def _copy_without_manifest(source, target):
    """Debian's manifests add the system's jars to the class path, among them those of its older ZooKeeper."""
    with zipfile.ZipFile(source) as original, zipfile.ZipFile(target, "w") as copy:
        for member in original.infolist():
            if member.filename != "META-INF/MANIFEST.MF":
                copy.writestr(member, original.read(member))
