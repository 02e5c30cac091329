"""`make test-booted`: follow the set-up pages and worker.md on three booted Debian machines, and then reboot them.

The drills run the same pages on the loopback interface, so they cannot test packages, systemd units, file owners, host
names or firewalls. pytest does not collect this directory.

- `requirements.sh` checks that this computer can boot the machines, and `download.sh` builds their base system.
- `__main__` runs `scenario` for each release, in the namespaces of `isolation`.
- `machines` and `network` provide blank machines, and `commands` runs scripts and waits for conditions.
- `release` stands in for Apache's archive.
- `certificates`, `zookeeper`, `upgrade`, `stores` and `workers` follow the pages, which they read through `sections`.
- `job_queue` and `queue_client` replace the queue that worker.md leaves to its reader.
"""
