"""Runs a click command, and converts any error to a one-line message and an exit status."""

import logging
import os
import sys
from contextlib import suppress

import click

from agent.system.files.folder_owner import AGENT_USER, is_agent_user
from agent.system.runtime.log_setup import discard_logs_by_default
from discovery.errors import QuarterdeckError, Refused
from tui.exit_codes import FAILED, USAGE, error_line, status_of, text_of
from tui.prompts import ask_yes
lazy from agent.protocol.restrictions import RESTRICTIONS
lazy from agent.system.home.hanging import Hanging
lazy from agent.text.masking import mask_message
lazy from tui.cli.common import on_terminal, run_async
lazy from tui.cli.guesses import hint_for_phrase
lazy from tui.client.local.spawner import restart_hanging

logger = logging.getLogger(__name__)

INTERRUPTED = 130


def run_command(entry: click.Command, args: list[str], prog_name: str, command: str | None) -> int:
    """Runs a click command and returns its exit status. Only `qd -v` shows a traceback."""
    discard_logs_by_default()
    name = command or "qd"
    try:
        status = entry.main(args, prog_name=prog_name, standalone_mode=False)
        _flush()
        return status if isinstance(status, int) else 0
    except click.exceptions.Exit as error:
        return error.exit_code
    except click.UsageError as error:
        subject = error.ctx.info_name if error.ctx and error.ctx.parent else command
        text = _wrong_guess_message(args) or f"{subject or 'command line'}: {error.format_message()}"
        return _print_error(text, USAGE, command)
    except click.ClickException as error:
        return _print_error(f"{name}: {error.format_message()}", FAILED, command)
    except click.Abort, KeyboardInterrupt:
        return INTERRUPTED
    except QuarterdeckError as error:
        status = _report_command_error(error, args, command)
        if "--json" not in args and _offer_restart(error):
            return run_command(entry, args, prog_name, command)
        return status
    except BrokenPipeError:
        _discard_stdout()
        return FAILED
    except OSError as error:
        _discard_stdout()
        return _print_error(f"{error.filename or name}: {error.strerror or error}", FAILED, command)
    except Exception as error:
        if os.environ.get("QD_DEBUG"):
            raise
        return _report_bug(error, command)


def _report_command_error(error: QuarterdeckError, args: list[str], command: str | None) -> int:
    status = status_of(error)
    # These refusals share their exit status with other errors, so scripts need the code to tell them apart.
    code = error.code if isinstance(error, Refused) and error.code in (*RESTRICTIONS, "old_build") else None
    guess_message = _wrong_guess_message(args) if status == USAGE else None
    return _print_error(guess_message or text_of(error), status, command, code)


def _report_bug(error: Exception, command: str | None) -> int:
    logger.error("%s failed", command or "qd", exc_info=error)
    summary = f"{command or 'qd'}: unexpected {type(error).__name__}: {mask_message(str(error))}"
    return _print_error(
        f"{summary}; this is a bug in Quarterdeck: please report it with the output of `qd -v COMMAND`",
        FAILED,
        command,
    )


def _wrong_guess_message(args: list[str]) -> str | None:
    """Returns the error message for a common wrong guess such as `nodes add`, or None.

    Call it only after the command has failed, because a node could be named `add`.
    """
    hint = hint_for_phrase(args)
    return hint and f"{' '.join(args[:2])}: no such command; {hint}"


def _offer_restart(cause: QuarterdeckError) -> bool:
    """Offers to restart a hung local node if that caused the error. Returns True if the node was restarted."""
    if not isinstance(cause, Hanging) or not on_terminal():
        return False
    try:
        if not ask_yes("terminate the process and restart it?"):
            return False
        run_async(restart_hanging(cause.home, cause.entry))
    except click.Abort, KeyboardInterrupt:
        return False
    except QuarterdeckError as restart_error:
        _print_error(str(restart_error), status_of(restart_error), None)
        return False
    return True


def _print_error(text: str, status: int, command: str | None, code: str | None = None) -> int:
    if "permission denied" in text.lower() and is_agent_user(os.geteuid()):
        text += f"; on a read-only host, qd runs as the user {AGENT_USER}, so use a path such as /tmp"
    try:
        _flush()
    except OSError:
        _discard_stdout()
    with suppress(OSError):
        click.echo(error_line(text, status, command, code), err=True)
    return status


def _flush() -> None:
    """Flushes stdout now, so that a write error can be reported before the interpreter exits."""
    if sys.stdout is not None:
        sys.stdout.flush()


def _discard_stdout() -> None:
    """Redirects a broken stdout to /dev/null, so that the interpreter's final flush doesn't print an error."""
    with suppress(OSError, ValueError, AttributeError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
