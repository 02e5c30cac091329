"""The test of one release. It runs inside the namespaces, with the arguments BASE, DISKS and LOGS."""

import os
import sys
import time
from pathlib import Path

from . import upgrade, zookeeper
from .certificates import issue_certificates
from .commands import on_each
from .job_queue import JobQueue
from .machines import Machine, stop_hard
from .network import start_network
from .release import Release
from .stores import Files, Postgres, Redis
from .workers import Worker

_ADDRESS_DELAY = 10  # seconds; ZooKeeper tries to bind its election port for only three
_STARTED = time.monotonic()


def report(text):
    print(f"{time.monotonic() - _STARTED:4.0f} s  {text}", flush=True)


def boot_with_late_address(machine, delay=_ADDRESS_DELAY):
    """Boot as with a slow DHCP server. The delay counts from the slowest server's start, so load cannot hide it."""
    machine.boot()
    zookeeper.wait_for_start(machine)
    time.sleep(delay)
    zookeeper.check_no_crash(machine)
    machine.connect()


class Scenario:
    def __init__(self, machines, release):
        self.release = release
        # The third machine has only ZooKeeper, because its replacement erases the disk.
        self.machines = one, two, _three = machines
        self.issuer = two
        self.stores = postgres, redis, files = Postgres(one), Redis(two), Files(two)
        self.servers = postgres, redis
        # Each server has a remote worker and a local one, which contend for the same accounts.
        self.workers = [Worker(one, redis), Worker(two, postgres, "3"), Worker(two, files)]
        self.workers += [Worker(one, postgres, "2"), Worker(two, redis, "2")]
        self.queue = JobQueue()

    def follow_pages(self):
        first = self.machines[0]
        issue_certificates(self.issuer, self.machines)
        zookeeper.check_damaged_download_is_rejected(first, self.release)
        zookeeper.set_up(self.machines)
        self._check_versions()
        on_each(self.servers, lambda server: server.set_up())
        report("PostgreSQL and Redis are running")
        on_each(self.machines, lambda machine: [worker.install(first) for worker in self._workers_on(machine)])
        on_each(self.workers, Worker.check)
        report("every worker's check reports Healthy, and counts a repeated job once")
        for worker in self.workers:
            worker.start()
        self._wait_for_jobs("starting their units")

    def replace_dead_machine(self):
        *survivors, machine = self.machines
        stop_hard([machine])
        self.queue.wait_for_progress(self.workers)
        machine.install_system()
        machine.boot()
        machine.connect()
        issue_certificates(self.issuer, [machine])
        zookeeper.start_replacement(machine, survivors)
        self._wait_for_jobs(f"the replacement of {machine.name}")
        self._check_versions()

    def reboot_in_turn(self):
        for machine in self.machines:
            machine.stop()
            boot_with_late_address(machine)
            self._wait_for_jobs(f"a reboot of {machine.name}")

    def restart_workers_during_outage(self):
        last = self.machines[-1]
        stop_hard([last])
        on_each(self.workers, Worker.restart)
        self.queue.wait_for_progress(self.workers)
        boot_with_late_address(last)
        self._wait_for_jobs(f"restarting while {last.name} was down")

    def stop_all_machines(self):
        stop_hard(self.machines)
        on_each(self.machines, lambda machine: boot_with_late_address(machine, _ADDRESS_DELAY * machine.number))
        self._wait_for_jobs("a hard stop of all machines")

    def renew_certificates(self):
        issue_certificates(self.issuer, self.machines)
        zookeeper.renew_certificates(self.machines)
        for server in self.servers:
            server.renew_certificate()
        self._wait_for_jobs("the renewal of the certificates")

    def upgrade_from_debians_package(self):
        old = upgrade.return_to_debians_package(self.machines)
        self._wait_for_jobs(f"a change to Debian's ZooKeeper {old}")
        upgrade.follow_runbook(self.machines, self.workers[0])
        self._wait_for_jobs("the upgrade")
        self._check_versions()

    def audit(self):
        self.queue.drain()
        on_each(self.workers, Worker.check)
        on_each(self.workers, Worker.check_log)
        for store in self.stores:
            for account, expected in self.queue.balances[store.NAME].items():
                found = store.balance(account)
                assert found == str(expected), f"{store.NAME}: {account} has {found} instead of {expected}"
            report(f"{store.NAME}: none of {self.queue.created[store.NAME]} jobs was lost, doubled or failed")

    def _check_versions(self):
        versions = on_each(self.machines, zookeeper.version)
        assert versions == [self.release.version] * 3, f"the servers run {versions}, not {self.release.version}"
        report(f"all servers run ZooKeeper {self.release.version}")

    def _workers_on(self, machine):
        return [worker for worker in self.workers if worker.machine is machine]

    def _wait_for_jobs(self, event):
        zookeeper.wait_for_quorum(self.machines)
        self.queue.wait_for_progress(self.workers)
        report(f"all workers finish jobs after {event}")


def main(base, disks, logs):
    release = Release(os.environ["ZKFENCE_ZOOKEEPER_CLASSPATH"], disks / "archive")
    start_network()
    release.serve()
    machines = on_each((1, 2, 3), lambda number: Machine(number, base, disks, logs))
    try:
        on_each(machines, Machine.boot)
        on_each(machines, Machine.connect)
        report(f"booted three machines with Debian {machines[0].run('cat /etc/debian_version')}")
        scenario = Scenario(machines, release)
        scenario.follow_pages()
        scenario.replace_dead_machine()
        scenario.reboot_in_turn()
        scenario.restart_workers_during_outage()
        scenario.stop_all_machines()
        scenario.renew_certificates()
        scenario.upgrade_from_debians_package()
        scenario.audit()
    finally:
        on_each(machines, Machine.save_journal)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
