"""S3Receiver and ObjectStoreReceiver: fencing in object stores through conditional writes.

A resource's *pointer*, ``<prefix>/.zkfence/<encoded name>/pointer.json``, holds the mark and the key of the *body*, an
immutable object with the data or a dataset's manifest. Only the pointer is ever replaced, on the condition that it has
not changed since it was read (``If-Match``, ``If-None-Match: *``). Mark and data therefore change atomically.
``docs/stores/s3.md`` shows how other tools read the data.

The mark cannot share an object with the data. In the content, it would force every reader to unwrap an envelope. In the
metadata, it would not affect the ETag, which is usually a hash of the content, so a stale holder's conditional write
would still succeed after a claim or a write of identical bytes. Each pointer contains a new random number, so every
accepted change produces a new ETag.

- ``_s3`` and ``_azure_gcs`` define the public classes, and ``_receiver`` their shared base.
- ``_change`` applies one request. ``_resource`` updates a pointer and resolves ambiguous responses. ``_pointer``
  defines its format and the keys.
- ``_objects`` is the storage interface that ``_boto3`` and ``_obstore`` implement. ``_errors`` translates their errors,
  and ``_backoff`` schedules retries.
- ``_staged`` holds uncommitted streams and datasets, and ``_versions`` retains and removes old versions.
- ``_listing`` lists the resources, and records the names that do not fit into a key.
- ``_publish`` starts and stops publishing, ``_copy`` keeps a copy of the current value for other readers, ``_record``
  stores its address, headers and encryption, and ``_access`` refuses ACLs and tags.
- ``_s3_multipart`` uploads in parts, ``_reader`` reads byte ranges, and ``_threads`` runs requests concurrently.
- ``_probe`` tests conditional writes, and ``_lifecycle`` checks S3 lifecycle rules.
- ``_services`` recognizes SeaweedFS, Ceph, MinIO and R2, and describes how they differ from Amazon S3.
"""
