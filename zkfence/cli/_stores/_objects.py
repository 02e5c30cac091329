"""Command-line support for Azure Blob Storage and Google Cloud Storage."""

from __future__ import annotations

from typing import Annotated

import typer

from ._s3 import BucketStore, Endpoint
from ._store import StoreReport

Url = Annotated[
    str,
    typer.Argument(
        metavar="URL",
        help="az://container/prefix or gs://bucket/prefix, with the prefix that the workers use. The account and "
        "credentials come from obstore's environment variables, such as AZURE_STORAGE_ACCOUNT_NAME.",
    ),
]


class ObjectsStore(BucketStore):
    kind = "objects"
    summary = "ObjectStoreReceiver: an Azure Blob Storage container or a Google Cloud Storage bucket."
    example = "az://my-container/reports"

    # Overridden so that the help text comes from this module's `Url`.
    def __init__(self, url: Url, endpoint: Endpoint = None) -> None:
        super().__init__(url, endpoint)

    def inspect(self) -> StoreReport:
        """Check that the service enforces conditional writes, including concurrent ones. The check writes and deletes
        temporary objects."""
        with self.open() as (_, where):
            unread = f"lifecycle rules are not checked: no rule may delete or archive {self._prefix}/.zkfence/"
            return StoreReport(where, {"bucket": self._bucket}, hints=[unread])
