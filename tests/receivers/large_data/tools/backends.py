"""Storage backends for the streaming tests, with direct access that bypasses zkfence."""

import os
from pathlib import Path

import obstore

from zkfence_receivers import FileReceiver, ObjectStoreReceiver, S3Receiver


class Files:
    def __init__(self, root, xattrs=True):
        self.root, self.xattrs = Path(root), xattrs

    def open(self, **options):
        return FileReceiver(self.root, _xattrs=self.xattrs, **options)

    def put(self, path, data):
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        Path(path).write_bytes(data)

    def get(self, path):
        return Path(path).read_bytes()

    def versions(self):
        """Return the number of complete or partial versions on disk."""
        metadata_dir = self.root / ".zkfence"
        paths = [
            *metadata_dir.glob("*.versions/*"),
            *metadata_dir.glob("*.temp"),
            *metadata_dir.glob("*.next"),
            *self.root.glob("[!.]*"),
        ]
        extra = {path.name for path in metadata_dir.glob("*.plain/*")} - {path.name for path in paths}
        return len({path.stat().st_ino for path in paths if not path.is_symlink()}) + len(extra)


class Bucket:
    def versions(self):
        parts = [key.split("/.zkfence/")[1].split("/") for key in self.keys()]
        return len({each[2].partition(".")[0] for each in parts if each[2:] and each[2]})


class S3(Bucket):
    def __init__(self, client, bucket):
        self.client, self.bucket, self.prefix = client, bucket, os.urandom(6).hex()

    def open(self, **options):
        return S3Receiver(self.client, self.bucket, prefix=self.prefix, durability="asserted", **options)

    def put(self, url, data):
        self.client.put_object(Bucket=self.bucket, Key=url.removeprefix(f"s3://{self.bucket}/"), Body=data)

    def get(self, url):
        return self.client.get_object(Bucket=self.bucket, Key=url.removeprefix(f"s3://{self.bucket}/"))["Body"].read()

    def keys(self):
        where = {"Bucket": self.bucket, "Prefix": f"{self.prefix}/"}
        objects = self.client.list_objects_v2(**where).get("Contents", [])
        return [each["Key"] for each in objects + self.client.list_multipart_uploads(**where).get("Uploads", [])]


class Obstore(Bucket):
    def __init__(self, store):
        self.store, self.prefix = store, os.urandom(6).hex()

    def open(self, **options):
        return ObjectStoreReceiver(self.store, prefix=self.prefix, durability="asserted", **options)

    def put(self, url, data):
        obstore.put(self.store, url.split("/", 3)[3], data)

    def get(self, url):
        return bytes(obstore.get(self.store, url.split("/", 3)[3]).bytes())

    def keys(self):
        return [each["path"] for each in obstore.list(self.store, self.prefix).collect()]


def commit(backend, dataset, files, **options):
    with dataset.stage(**options) as stage:
        for name, data in files.items():
            backend.put(f"{stage.path}/{name}", data)
    return stage


def contents(snapshot):
    found = {}
    for path in snapshot.files:
        with snapshot.open("rb", file=path) as file:
            found[path[len(snapshot.path) + 1 :]] = file.read()
    return found
