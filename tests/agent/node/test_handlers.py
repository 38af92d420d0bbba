"""Tests the RPC handlers that are loaded at first use."""

from functools import cached_property
from unittest.mock import MagicMock

from agent.node.handlers import NodeHandlers
from agent.node.methods import method_table
from agent.node.served_lists import serve_lists


def test_binding_methods_and_lists_loads_no_lazy_handler() -> None:
    handlers = MagicMock()
    for name, attribute in vars(NodeHandlers).items():
        if isinstance(attribute, cached_property):
            delattr(handlers, name)  # a binding without `lazy` now raises AttributeError

    serve_lists(handlers)
    assert "search" in method_table(handlers)
