"""The policy for services on a virtual clock, with its real times: minutes of outage, and limits per minute."""

import asyncio
import random
import selectors
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from megarl.types import ServiceDown
from megarl.workers.services import pacing, policy
from megarl.workers.services.errors import CallFailed, Refused, failure_of, retry_after
from megarl.workers.services.policy import CALLER, HOPELESS, Caller, Service


class Clock(selectors.DefaultSelector):
    """Skips the time that an event loop would wait."""

    START = 1000.0
    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None and self.now < 1e6, "it waits for ever"
        self.now += timeout + 1e-7
        return []


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    loop = asyncio.SelectorEventLoop(clock)
    loop.time, clock.run = lambda: clock.START + clock.now, loop.run_until_complete
    for module in (pacing, policy):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=loop.time))
    monkeypatch.setattr(policy, "_jitter", random.Random(0))
    yield clock
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()


def ask(clock, fault, count=200, at_once=64, latency=5.0, problem=lambda i: i, **kind):
    """Return the results or errors of calls 0, 1, ..., and how often each was sent. The probe is "probe"."""
    sent, clock.waits = Counter(), []

    async def attempt(i):
        sent[i] += 1
        failure = fault(i)
        await asyncio.sleep(0.02 if failure else latency)
        if failure:
            raise failure
        return i

    service, room = Service("it", "judge", 30, 3, partial(attempt, "probe")), asyncio.Semaphore(at_once)

    async def call(i):
        CALLER.set(Caller(clock.waits.append, 60, problem(i)))
        async with room:
            return await service.call(partial(attempt, i), **kind)

    async def calls():
        return await asyncio.gather(*map(call, range(count)), return_exceptions=True)

    return clock.run(calls()), sent


def status(code):
    return failure_of(code, {}, f"HTTP {code}")


@pytest.mark.parametrize("code", [400, 401, 403, 404, 429, 500, 502, 503])
@pytest.mark.parametrize("begins", [0, 7])
def test_an_outage_is_waited_out_whatever_its_status_and_loses_no_call(clock, code, begins):
    results, sent = ask(clock, lambda _: status(code) if begins <= clock.now < 1200 else None)
    assert results == [*range(200)] and sent.total() < 2000 and clock.now < 1260
    assert all(wait.is_outage and f"HTTP {code}" in str(wait) for wait in clock.waits[:64]) and clock.waits


@pytest.mark.parametrize("code", [400, 429, 502])
def test_a_service_that_stays_down_is_given_up_after_its_minutes_and_fails_no_single_call(clock, code):
    results, _ = ask(clock, lambda _: status(code) if clock.now > 1 else None, count=128)
    assert results[:64] == [*range(64)] and {type(one) for one in results[64:]} == {ServiceDown}
    assert 1800 < clock.now < 1900


@pytest.mark.parametrize(("code", "most"), [(400, 1), (500, 4), (429, 100)])
def test_requests_that_a_healthy_service_fails_cost_only_themselves_even_as_the_last(clock, code, most):
    results, sent = ask(clock, lambda i: status(code) if i in range(160, 200) else None)
    assert results[:160] == [*range(160)] and all(isinstance(one, CallFailed) for one in results[160:])
    assert sent[199] <= most and clock.now < 200


@pytest.mark.parametrize(("code", "is_repeated"), [(429, True), (503, True), (500, False), (502, False), (504, False)])
def test_a_call_with_effects_is_repeated_only_if_it_was_refused(clock, code, is_repeated):
    faults = {3: status(code)}
    results, sent = ask(clock, lambda i: faults.pop(i, None), 8, 1, read_only=False, idempotent=False)
    assert (results[3] == 3) == is_repeated
    assert [sent[i] for i in range(8)] == [1, 1, 1, 1 + is_repeated, 1, 1, 1, 1]


def test_a_probe_that_has_become_a_bad_request_is_no_outage(clock):
    results, _ = ask(clock, lambda i: i >= 1 and clock.now > 9 and status(500), 3, 1)
    assert results[:2] == [0, 1] and isinstance(results[2], CallFailed)


def test_calls_with_effects_are_held_back_during_an_outage(clock):
    def fault(i):
        return i != 0 and clock.now < 600 and status(502)

    results, _ = ask(clock, fault, 8, 2, read_only=False, idempotent=False)
    assert [i for i in range(8) if results[i] != i] == [1]  # 2 begins while the service is known to be down


def test_a_server_that_passes_its_probe_and_fails_every_call_is_down(clock):
    results, _ = ask(clock, lambda i: i != "probe" and status(502), 100, 1, read_only=False, idempotent=False)
    assert Counter(map(type, results)) == {CallFailed: HOPELESS, ServiceDown: 100 - HOPELESS} and clock.now > 1800


@pytest.mark.parametrize("code", [429, 502])
def test_so_is_one_whose_cache_answers_only_what_it_has_answered_before(clock, code):
    results, _ = ask(clock, lambda i: i >= 10 and status(code), 100, 1)
    assert Counter(map(type, results[10:])) == {type(status(code)): HOPELESS, ServiceDown: 90 - HOPELESS}


def test_but_not_if_the_calls_are_of_one_problem(clock):
    kind = {"read_only": False, "idempotent": False, "problem": lambda _: "hard"}
    results, _ = ask(clock, lambda i: i != "probe" and status(502), 100, 1, **kind)
    assert {type(one) for one in results} == {CallFailed}


@pytest.mark.parametrize("hint", ["exact", "whole seconds", "none"])
@pytest.mark.parametrize(("rate", "latency"), [(20, 0.5), (1, 10), (5, 5)])
@pytest.mark.parametrize("limiter", ["bucket", "minute"])
def test_requests_slow_down_to_a_rate_limit(clock, limiter, rate, latency, hint):
    state = SimpleNamespace(left=0.0, at=0.0, used=Counter())

    def fault(_):
        if limiter == "bucket":
            state.left, state.at = min(2 * rate, state.left + rate * (clock.now - state.at)), clock.now
            wait = (1 - state.left) / rate
            state.left -= wait <= 0
        else:
            state.used[clock.now // 60] += 1
            wait = (60 - clock.now % 60) * (state.used[clock.now // 60] > 60 * rate)
        return wait > 0 and Refused("429", {"exact": wait, "whole seconds": wait // 1 + 1, "none": 0}[hint])

    results, sent = ask(clock, fault, 1500, latency=latency)
    assert results == [*range(1500)] and 1500 / clock.now >= 0.9 * rate
    assert sent.total() < 1500 * (4 if hint == "none" else 2)  # without pacing, over ten times as many


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        ({"retry-after-ms": "250", "retry-after": "1"}, 0.25),
        ({"retry-after": "7"}, 7),
        ({"retry-after": "Wed, 21 Oct 2015 07:28:00 GMT"}, 0),
        ({"retry-after": "soon"}, 0),
        ({"retry-after": "nan"}, 0),
    ],
)
def test_retry_after_is_read_in_each_form(headers, seconds):
    assert retry_after(headers) == seconds
