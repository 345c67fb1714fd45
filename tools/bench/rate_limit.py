"""How much of a judge's rate limit megarl uses with its default settings: python tools/bench/rate_limit.py

The judge is a server on loopback with a token bucket that holds one second's requests, and starts empty.
"""

import argparse
import asyncio
import math
import time

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from megarl.config import RewardConfig
from megarl.rollout.task import reward_pool

HEADERS = {"retry-after-ms": 1000, "retry-after": 1, "none": 0}  # -> its units in a second


async def measure(header: str, rate: float, latency: float, responses: int) -> str:
    tokens, filled, refused = 0.0, 0.0, 0

    async def judge(request: web.BaseRequest) -> web.Response:
        nonlocal tokens, filled, refused
        tokens, filled = min(rate, tokens + rate * (time.monotonic() - filled)), time.monotonic()
        if tokens < 1:
            refused += 1
            return web.Response(status=429, headers={header: str(math.ceil((1 - tokens) / rate * HEADERS[header]))})
        tokens -= 1
        await asyncio.sleep(latency)
        return web.json_response({"choices": [{"message": {"content": "Score: 1"}}]})

    async with RawTestServer(judge) as server:
        settings = {"url": str(server.make_url("/v1")), "model": "judge", "api_key_variable": "NO_KEY"}
        with reward_pool(RewardConfig.model_validate({"name": "judge", "judge": settings})) as pool:
            pool.check()
            began = filled = time.monotonic()
            verdicts = await asyncio.to_thread(pool.grade, [(str(i), "1", False) for i in range(responses)])
            reached = responses / (time.monotonic() - began) / rate
    return f"| {header} | {reached:.0%} | {refused} | {sum(verdict.score is None for verdict in verdicts)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=float, default=20, help="requests a second")
    parser.add_argument("--latency", type=float, default=0.5, help="seconds of a reply")
    parser.add_argument("--responses", type=int, default=1024)
    options = parser.parse_args()
    print("| Header of a 429 | Share of the limit | Refused requests | Lost verdicts |\n|---|--:|--:|--:|")
    for header in HEADERS:
        print(asyncio.run(measure(header, options.rate, options.latency, options.responses)))


if __name__ == "__main__":
    main()
