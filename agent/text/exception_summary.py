"""Formats and redacts one-line exception summaries of the form `Type: message (at module:line)`. Pure."""

import re

_TYPE = re.compile(r"(\w+): ")
_LOCATION = re.compile(r" \(at [\w.]+:\d+\)\Z")


def with_location(summary: str, location: object) -> str:
    """Appends `module:line` to `Type: message`, if the location is known."""
    return f"{summary} (at {location})" if location else summary


def without_message(summary: str) -> str:
    """Removes the message from an exception summary: `Type: message (at m:1)` becomes `Type (at m:1)`.

    Text that doesn't start with `Type: ` is returned unchanged.
    """
    error_type = _TYPE.match(summary)
    if error_type is None:
        return summary
    location = _LOCATION.search(summary)
    if location is None:
        return error_type[1]
    return error_type[1] + location[0]
