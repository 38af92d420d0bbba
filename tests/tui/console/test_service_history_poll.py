"""The host page charts the selected service."""

import pytest

from discovery.errors import Refused
from discovery.levels import too_old
from tests.tui.console.console_fixture import NORMAL, WIDE
from tests.tui.console.test_host_page import on_page

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("size", [WIDE, NORMAL])
def test_charts_follow_the_selected_service_without_a_request_for_each_row(size):
    async def scenario(here):
        await here.press("right", "right", "down")
        await here.shows("200M", "MiB nginx")
        requests = [each for each in here.client.polled if each.startswith("service_history")]
        assert requests == ["service_history unit:nginx.service"]
        await here.press("]", "]")
        await here.shows("charts of the last day")
        await here.press("g")
        await here.shows("CPU 23%", "Network", "-1h")

    on_page(scenario, size)


def test_older_host_is_named_instead_of_an_empty_chart():
    async def refuse(method, params=None):
        raise Refused("old_build", too_old("web-1"))

    async def scenario(here):
        here.client.ask = refuse
        await here.press("right", "right")
        await here.shows("History unavailable: web-1 runs an older version")

    on_page(scenario)
