"""The reader that the self-test runs in a subprocess."""

import msgspec


class Greeting(msgspec.Struct):
    name: str


def read_name(request: Greeting) -> str:
    return request.name
