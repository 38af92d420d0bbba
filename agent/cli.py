"""Entry point of `qd-agent`. The command itself is `agent.node.command`."""

from agent.process.startup_interrupt import StartupInterrupt


def main() -> None:
    """Runs `qd-agent`, with all its modules from the archive of this build."""
    with StartupInterrupt():
        from agent.process.code_archive import open_archive

        open_archive()
        from agent.node import command

    command.main(_with_click)


def _with_click() -> int:
    with StartupInterrupt():
        from agent.node.click_command import run_command_line

    return run_command_line()


if __name__ == "__main__":
    main()
