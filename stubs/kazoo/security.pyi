from typing import NamedTuple

class Id(NamedTuple):
    scheme: str
    id: str

class ACL(NamedTuple):
    perms: int
    id: Id

class Permissions:
    READ: int
    WRITE: int
    CREATE: int
    DELETE: int
    ADMIN: int

OPEN_ACL_UNSAFE: list[ACL]
READ_ACL_UNSAFE: list[ACL]

def make_digest_acl(username: str, password: str, *, all: bool = ...) -> ACL: ...
