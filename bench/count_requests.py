"""Runs `qd` and appends a line for each request that it sends: `python -m bench.count_requests FILE …`."""

import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

from discovery.links import Link
from discovery.links.frames import Kind
from tui.cli import main


def run(path: str, argv: list[str]) -> int:
    encode = Link._encode
    with Path(path).open("a", buffering=1) as log:

        def encode_and_log(link: Link, kind: Kind, *args: Any, **options: Any) -> object:
            if kind in (Kind.CALL, Kind.STREAM):
                _, method, *_ = args
                print(method, file=log)
            return encode(link, kind, *args, **options)

        with patch.object(Link, "_encode", encode_and_log):
            return main(argv)


if __name__ == "__main__":
    sys.exit(run(sys.argv[1], sys.argv[2:]))
