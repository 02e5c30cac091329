"""Pgpool-II in front of a primary and its standby. Both servers must trust their clients."""

import contextlib
import shutil
import signal
import socket
import subprocess

import psycopg

from tests.tools.waiting import eventually


@contextlib.contextmanager
def pgpool(primary, standby, directory):
    """Yield the connection string of a Pgpool-II that balances load, as it does by default, and always picks the
    standby. The primary is its last backend, as after a failover.
    """
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        port, admin_port = first.getsockname()[1], second.getsockname()[1]
    settings = {
        "backend_clustering_mode": "streaming_replication",
        "listen_addresses": "127.0.0.1",
        "port": port,
        "pcp_listen_addresses": "",
        "pcp_port": admin_port,
        "pid_file_name": directory / "pid",
        "pool_passwd": "",
        "num_init_children": 8,
        "sr_check_user": "postgres",
        "sr_check_period": 0,
        # Releases differ in the names of these settings, and ignore those that they do not know.
        **dict.fromkeys(("socket_dir", "unix_socket_directories", "pcp_socket_dir", "logdir", "work_dir"), directory),
    }
    for number, server in enumerate([standby, primary]):
        settings[f"backend_hostname{number}"] = "127.0.0.1"
        settings[f"backend_port{number}"] = server.port
        settings[f"backend_weight{number}"] = int(server is standby)
    (directory / "pgpool.conf").write_text("".join(f"{name} = '{value}'\n" for name, value in settings.items()))
    (directory / "pcp.conf").touch()
    program = shutil.which("pgpool") or "/usr/sbin/pgpool"
    command = [program, "-n", "-f", directory / "pgpool.conf", "-F", directory / "pcp.conf"]
    dsn = primary.dsn_at(port)

    def is_ready():
        assert process.poll() is None, "Pgpool-II has exited"
        with contextlib.suppress(psycopg.OperationalError), psycopg.connect(dsn, connect_timeout=5):
            return True
        return False

    with subprocess.Popen(command) as process:
        try:
            eventually(is_ready, "Pgpool-II accepts connections")
            yield dsn
        finally:
            process.send_signal(signal.SIGINT)
