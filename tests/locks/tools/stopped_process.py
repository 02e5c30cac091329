"""Worker process for test_admin that holds a lock and has claimed a resource.

Prints the stamp of an unsent write as JSON. After a line on stdin, it attempts a write and prints the outcome.
"""

import sys

import zkfence
from zkfence_receivers import FileReceiver, ZkfenceError


def main(hosts: str, namespace: str, directory: str, name: str) -> None:
    """Run the worker. ``name`` is a lock name, or the name of a semaphore's only slot."""
    with zkfence.connect(hosts, session_timeout=60.0) as client, FileReceiver(directory) as store:
        semaphore, slot, _ = name.partition("#")
        if slot:
            grant = zkfence.FencedSemaphore(client, semaphore, permits=1, namespace=namespace, info="stuck").acquire()
        else:
            grant = zkfence.FencedLock(client, name, namespace=namespace, info="stuck").acquire()
        data = store.claim("data", grant)
        print(grant.stamp("data").to_json(), flush=True)
        sys.stdin.readline()
        try:
            data.write(b"late")
        except ZkfenceError as error:
            print(type(error).__name__, flush=True)
        else:
            print("written", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
