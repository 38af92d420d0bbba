"""Entry point of `qd-agent`. The command itself is `agent.node.command`."""

from agent.process.startup_interrupt import StartupInterrupt


def main() -> None:
    """Runs `qd-agent`, importing its modules from the archive of precompiled code if one exists."""
    with StartupInterrupt():
        from agent.process.code_archive import open_archive

        open_archive()
        from agent.node import command

    command.main()


if __name__ == "__main__":
    main()
