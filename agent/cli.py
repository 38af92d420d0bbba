"""Entry point of `qd-agent`. The command itself is `agent.node.command`."""

from agent.system.runtime.startup_interrupt import StartupInterrupt


def main() -> None:
    with StartupInterrupt():
        from agent.node import command  # noqa: PLC0415 - must load inside this block

    command.main()


if __name__ == "__main__":
    main()
