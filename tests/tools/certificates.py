"""Certificates for test servers."""

import trustme
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    KeySerializationEncryption,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)


def key_of(certificate: trustme.LeafCert, encryption: KeySerializationEncryption | None = None) -> bytes:
    """Return the private key in PKCS #8, the only format that ZooKeeper reads."""
    key = load_pem_private_key(certificate.private_key_pem.bytes(), None)
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption or NoEncryption())
