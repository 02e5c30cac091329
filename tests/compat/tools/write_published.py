"""Record reports that 0.11.0 published. No later release stores an ACL or tags, so only that one can run this.

Run it like `write_release`, on the packages of that release, and without an argument.
"""

import json
from contextlib import closing
from typing import Final

from . import anonymous  # noqa: F401

# isort: split
from zkfence_receivers import Mode, S3Receiver, Stamp, Token
from zkfence_receivers.testing import LocalMoto

from .baselines import COMPAT

SAMPLE: Final = COMPAT / "0.11.0" / "published.objects"
_PREFIX: Final = "reports"
_KEY: Final = {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": "hr"}
_STORED: Final = ("CacheControl", "ContentType", "Metadata", *_KEY)
_PUT_OPTIONS: Final = {
    "plain.csv": {"CacheControl": "no-cache"},
    "encrypted.csv": _KEY,
    "private.csv": {"ACL": "private"},
    "owner.csv": {"ACL": "bucket-owner-full-control"},
    "public.csv": {"ACL": "public-read"},
    "tagged.csv": {"Tagging": "team=sales"},
    "retired.csv": {"ACL": "public-read"},
    "colleague.csv": {},
}


def _publish(client, bucket) -> None:
    def worker(put_options, *, publish=True):
        options = {"durability": "asserted", "retention": 0, "put_options": put_options, "publish": publish}
        return S3Receiver(client, bucket, prefix=_PREFIX, **options)

    def stamp(token):
        return Stamp(Token(token), "n/l", f"guid-{token}", Mode.WRITE, 1)

    for name, put_options in _PUT_OPTIONS.items():
        worker(put_options).claim(name, stamp(1)).write(b"old")
    worker(_KEY, publish=False).claim("colleague.csv", stamp(2)).write(b"old")
    worker({}).unpublish("retired.csv")
    client.put_object(Bucket=bucket, Key=f"{_PREFIX}/adopted.csv", Body=b"old", ACL="public-read", Tagging="team=sales")
    worker({}).adopt("adopted.csv", stamp(1)).write(b"old")


def _put_arguments(client, **where) -> dict[str, object]:
    found = client.get_object(**where)
    with closing(found["Body"]) as body:
        arguments = {"Body": body.read().decode()} | {name: found[name] for name in _STORED if found.get(name)}
    if "AllUsers" in str(client.get_object_acl(**where)["Grants"]):
        arguments["ACL"] = "public-read"
    if tags := client.get_object_tagging(**where)["TagSet"]:
        arguments["Tagging"] = "&".join(f"{tag['Key']}={tag['Value']}" for tag in tags)
    return arguments


def main() -> None:
    with LocalMoto() as server, closing(server.client()) as client:
        # Moto cannot report the ACL of a multipart upload that was started without one.
        event = "before-parameter-build.s3.CreateMultipartUpload"
        client.meta.events.register(event, lambda params, **_: params.setdefault("ACL", "private"))
        _publish(client, server.bucket)
        keys = [each["Key"] for each in client.list_objects_v2(Bucket=server.bucket)["Contents"]]
        objects = {
            key.removeprefix(f"{_PREFIX}/"): _put_arguments(client, Bucket=server.bucket, Key=key) for key in keys
        }
    SAMPLE.parent.mkdir(exist_ok=True)
    SAMPLE.write_text(json.dumps(objects, indent=1) + "\n")


if __name__ == "__main__":
    main()
