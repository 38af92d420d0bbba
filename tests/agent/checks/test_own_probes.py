"""The schedule of one host's probes, and the certificate that it reports. The simulation has its line."""

from collections import Counter
from collections.abc import Callable

import pytest

from agent.checks.own_probes import BATCH, RUNNING_MAX, OwnProbes
from agent.checks.probers import Target
from agent.checks.reports import HostView
from agent.protocol.ops.probe_result import ProbeResult
from agent.spec.spec_file import CheckSpec


def probing(count: int) -> OwnProbes:
    own = OwnProbes()
    own.assign(
        [Target.of(CheckSpec(name=f"c{at}", url="https://10.0.0.1/")) for at in range(count)], HostView(), 0.0
    )
    return own


def test_many_checks_begin_in_batches_and_are_probed_once_a_period() -> None:
    own, probed = probing(100), Counter[str]()
    for now_s in (step / 2 for step in range(240)):
        due = own.start_due(now_s)
        assert len(due) <= BATCH
        for target in due:
            probed[target.check.name] += 1
            own.finish(target, ProbeResult(result="open"), now_s)
    assert len(probed) == 100 and set(probed.values()) == {2}


def test_probes_that_hang_are_limited_in_number() -> None:
    own = probing(RUNNING_MAX + 5)
    assert len(own.start_due(100.0)) == RUNNING_MAX and not own.start_due(200.0)


def test_certificate_counts_as_replaced_after_three_probes_and_stays_while_the_site_is_down() -> None:
    own, reported = probing(1), []
    for at, end_ms in enumerate((5, None, 9, 5, 9, 9, 9)):
        [target] = own.start_due(60.0 * at)
        own.finish(
            target, ProbeResult(result="open" if end_ms else "refused", cert_expires_at_ms=end_ms), 60.0 * at
        )
        certificate = own.results["c0"][0].certificate
        reported.append(certificate and certificate.expires_at_ms)
    assert reported == [5, 5, 5, 5, 5, 5, 9]


@pytest.mark.parametrize(("verify", "is_uplink_down"), [(True, False), (False, True)])
def test_bad_status_behind_a_verified_certificate_proves_the_uplink(verify, is_uplink_down) -> None:
    own = OwnProbes()
    sites = [CheckSpec(name=f"c{at}", url=f"https://93.184.216.{at}/", verify=verify) for at in (1, 2)]
    own.assign(map(Target.of, sites), HostView(), 0.0)
    for now_s in range(200):
        for target in own.start_due(now_s):
            own.finish(target, ProbeResult(result="http", status=502, cert_expires_at_ms=2**50), now_s)
        if own.start_witness(now_s):
            own.finish_witness(False, now_s)
    assert own.is_uplink_down is is_uplink_down
    assert (
        all(result.is_failing and result.counts for result, _ in own.results.values()) is not is_uplink_down
    )


def test_names_that_fail_together_are_probed_together_but_not_again_and_again() -> None:
    own, first_failure, probed = OwnProbes(), {}, Counter[str]()
    sites = [
        CheckSpec(name=name, url=f"http://{name}.lan/", every=every)
        for name, every in (("a", "10s"), ("b", "10m"))
    ]
    own.assign(map(Target.of, sites), HostView(), 0.0)
    for now_s in range(590):
        for target in own.start_due(now_s):
            name, is_good = target.check.name, now_s < 30 or now_s % 20 < 10
            own.finish(target, ProbeResult(result="open" if is_good else "no_name"), now_s)
            probed[name] += 1
            if not is_good:
                first_failure.setdefault(name, now_s)
    assert first_failure == {"a": 30, "b": 31} and probed["b"] == 3


def public_targets(count: int, failures: int = 2) -> list[Target]:
    """Returns a check `c0` that is probed every minute, and others that are probed every 25 s."""
    return [
        Target.of(
            CheckSpec(
                name=f"c{at}",
                url=f"http://203.0.113.{at + 1}/",
                every="25s" if at else "1m",
                failures=failures,
            )
        )
        for at in range(count)
    ]


def seconds_failing(own: OwnProbes, seconds: range, fails: Callable[[str, int], bool]) -> list[int]:
    """Runs the due probes each second, and returns the seconds at which the host reports `c0` as failing."""
    failing = []
    for now_s in seconds:
        for target in own.start_due(now_s):
            result = ProbeResult(result="refused" if fails(target.check.name, now_s) else "open")
            own.finish(target, result, now_s + 0.1)
        if own.start_witness(now_s):
            own.finish_witness(False, now_s + 0.1)
        reported, _ = own.results["c0"]
        if reported.counts and reported.is_failing:
            failing.append(now_s)
    return failing


@pytest.mark.parametrize("failures", [2, 3])
def test_uplink_that_drops_briefly_and_then_for_long_makes_no_check_fail(failures: int) -> None:
    own = OwnProbes()
    own.assign(public_targets(2, failures), HostView(), 0.0)
    outages = {60, *range(110, 300)}
    assert seconds_failing(own, range(300), lambda _, now_s: now_s in outages) == []
    assert own.is_uplink_down
    assert seconds_failing(own, range(300, 400), lambda *_: False) == []
    assert not own.is_uplink_down


@pytest.mark.parametrize("failures", [2, 3])
def test_failure_of_a_public_target_counts_without_waiting_for_the_next_interval(failures: int) -> None:
    own = OwnProbes()
    own.assign(public_targets(2, failures), HostView(), 0.0)
    failing = seconds_failing(own, range(400), lambda name, now_s: name == "c0" and now_s > 0)
    assert failing == list(range(60 * failures + 1, 400))


def test_failing_check_does_not_recover_when_a_second_public_address_is_added() -> None:
    own = OwnProbes()
    own.assign(public_targets(1), HostView(), 0.0)
    assert seconds_failing(own, range(70), lambda name, _: name == "c0") == list(range(60, 70))
    own.assign(public_targets(2), HostView(), 70.0)
    assert seconds_failing(own, range(70, 200), lambda name, _: name == "c0") == list(range(70, 200))
