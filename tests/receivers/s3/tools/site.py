"""A bucket for the tests of publishing, and what readers without zkfence find in it."""

from .bucket import Bucket
from .wire import Wire, error_response

PUBLIC = {"ACL": "public-read"}
TAGGED = {"Tagging": "team=sales"}


def kms(key):
    return {"ServerSideEncryption": "aws:kms", "SSEKMSKeyId": key}


class Site(Bucket):
    """A bucket whose ``store`` publishes."""

    def __init__(self, server):
        super().__init__(server, retries={"total_max_attempts": 1})
        self.store = self.worker()

    def worker(self, put_options=None, *, publish=True, **options):
        return self.receiver(durability="asserted", publish=publish, put_options=put_options, **options)

    def at(self, name):
        return {"Bucket": self.name, "Key": f"{self.prefix}/{name}"}

    def upload(self, name, data, **options):
        self.client.put_object(**self.at(name), Body=data, **options)

    def copy(self, name="r"):
        return self.get(f"{self.prefix}/{name}")

    def head(self, name="r"):
        return self.client.head_object(**self.at(name))

    def kms_key(self, name="r"):
        return self.head(name).get("SSEKMSKeyId")

    def access(self, name="r"):
        """Return whether the object's ACL is public, and its tags."""
        grants = self.client.get_object_acl(**self.at(name))["Grants"]
        return "AllUsers" in str(grants), self.client.get_object_tagging(**self.at(name))["TagSet"]

    def tag(self, name, key):
        self.client.put_object_tagging(**self.at(name), Tagging={"TagSet": [{"Key": key, "Value": "yes"}]})

    def remove_access(self, name):
        self.client.put_object_acl(**self.at(name), ACL="private")
        self.client.delete_object_tagging(**self.at(name))

    def contents(self):
        return {name: self.copy(name) for name in self.listed()}

    def uploads(self, name="r"):
        return self.client.list_multipart_uploads(Bucket=self.name, Prefix=f"{self.prefix}/{name}").get("Uploads", [])

    def denying(self, call, key_part=""):
        deny = [lambda _: error_response(403, "AccessDenied")] * 99
        return Wire(self.client).intercept(call, key_part, *deny)

    def use_default_acl(self):
        """Moto cannot report the ACL of a multipart upload that was started without one."""
        event = "before-parameter-build.s3.CreateMultipartUpload"
        self.client.meta.events.register(event, lambda params, **_: params.setdefault("ACL", "private"))
