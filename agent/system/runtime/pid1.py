"""A minimal init for an agent that is started as PID 1 of a container, and so must reap orphaned processes.

If the agent reaped orphans itself, it could consume exit statuses that its own code is waiting for. So PID 1 only calls
`wait` in a loop, and the agent runs in a child.
"""

import os
import signal

SI_KERNEL = 128
"""The `si_code` of a signal from the terminal, which the whole foreground process group has already received."""


def fork_init() -> None:
    """If this process is PID 1, forks and returns only in the child, while the parent acts as init."""
    if os.getpid() != 1:
        return
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    previous_mask = signal.pthread_sigmask(signal.SIG_SETMASK, signal.valid_signals())
    agent_pid = os.fork()
    if agent_pid:
        os._exit(_reap_until_exit(agent_pid))
    signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _reap_until_exit(agent_pid: int) -> int:
    """Reaps children and forwards signals until the agent exits. Returns its exit status, or 128 plus its signal."""
    while True:
        info = signal.sigwaitinfo(signal.valid_signals())
        if info.si_signo != signal.SIGCHLD:
            if info.si_code != SI_KERNEL:
                os.kill(agent_pid, info.si_signo)
            continue
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                break
            if pid == agent_pid:
                code = os.waitstatus_to_exitcode(status)
                return code if code >= 0 else 128 - code
