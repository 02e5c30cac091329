"""``zkfence run``: run a command while holding a lock.

Two processes supervise the command, so the lock survives Ctrl-Z, and if either is killed the other kills the command.

- ``_command``: options, and the restart loop.
- ``_launcher``: the process that the user starts. It forwards signals, and stops and exits when the command does.
- ``_supervisor``: its child (``lock-keeper`` in ps). It holds the lock, and kills the command before the lease ends.
- ``_lock``: acquires the lock, claims the resource and builds the command's environment.
- ``_signals``: the forwarded signals, and shutdown requests.
- ``_processes``: starts the command, and tracks and signals its descendants.
- ``_idle``: which remaining processes may be terminated without failing the run.
- ``_systemd``: passes socket activation and the watchdog on to the command.
- ``_terminal``: hands the terminal to the command and back.
"""
