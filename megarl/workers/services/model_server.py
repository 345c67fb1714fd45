"""A client of an OpenAI-compatible server, for the judge and the teacher. It sends each request once."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import parse_qsl

from megarl.plugins.loader import Unusable
from megarl.runtime.messages.secrets import Secrets, public, secrets_in
from megarl.workers.services.errors import CallFailed, Refused, failure_of
from megarl.workers.services.secrets import expanded

SHOWN = 200  # characters of a server's words, in the reason of an error
_OPENAI = re.compile(r"https://(\w+\.)?api\.openai\.com(:443)?(/|$)", re.IGNORECASE)


class ModelServer:
    """`settings`: of the config's `section`. `at_root`: routes begin before the URL's /v1. Raises Unusable."""

    def __init__(self, section: str, settings: Mapping[str, Any], at_root: bool) -> None:
        import openai

        self.name = f"{section}.url={public(settings['url'], 'url')}"
        self._model, self._seconds = settings["model"], settings["timeout_seconds"]
        url = expanded(f"{section}.url", settings["url"])
        is_openai = bool(_OPENAI.match(url))
        variable = settings["api_key_variable"] or ("OPENAI_API_KEY" if is_openai else "")
        key = os.environ.get(variable, "").strip()
        self._key_advice = "" if variable else f" (no key was sent; name its variable in {section}.api_key_variable)"
        self.secrets = Secrets(url, [key, *secrets_in(dict(settings), section)])
        base, _, query = url.partition("?")
        # The client would add the user's organization, project and headers for OpenAI from these.
        names = [] if is_openai else [name for name in os.environ if name.startswith("OPENAI_")]
        withheld = {name: os.environ.pop(name) for name in names}
        try:
            self._client = openai.AsyncOpenAI(
                base_url=base.rstrip("/").removesuffix("/v1" * at_root),
                api_key=key or "none",  # the client wants one, also for a server that doesn't
                default_query=dict(parse_qsl(query)),
                timeout=None,  # its own is for each read, and some gateways send blanks while they wait
                max_retries=0,
            )
        except Exception as error:  # of its HTTP library, whose message may repeat a part of the URL
            raise Unusable(f"{self.name} can't be used ({type(error).__name__}); check it, and the proxy") from None
        finally:
            os.environ.update(withheld)

    async def post(self, route: str, body: Mapping[str, Any]) -> Any:
        """Return the JSON value of the reply. Raises CallFailed."""
        import openai

        try:
            request = self._client.post(route, body={"model": self._model, **body}, cast_to=str)
            text = await asyncio.wait_for(request, self._seconds)
        except TimeoutError:
            raise CallFailed(f"APITimeoutError: no reply within {self._seconds:g} s") from None
        except openai.OpenAIError as error:
            reason = self.shown(f"{type(error).__name__}: {error} {error.__cause__ or ''}")
            if isinstance(error, openai.APIStatusError):
                if error.status_code in (401, 403):
                    reason += self._key_advice
                raise failure_of(error.status_code, error.response.headers, reason) from None
            raise (Refused if type(error.__cause__).__name__ == "ConnectError" else CallFailed)(reason) from None
        try:
            return json.loads(text)
        except (ValueError, RecursionError):
            raise self.unreadable(text) from None

    def at(self, reply: Any, *path: str | int) -> Any:
        """Return a part of a reply. Raises CallFailed."""
        value = reply
        try:
            for step in path:
                value = value[step]
        except (LookupError, TypeError):
            raise self.unreadable(reply) from None
        return value

    def unreadable(self, words: object) -> CallFailed:
        return CallFailed(f"the reply is not of its API: {self.shown(words)!r}")

    def shown(self, words: object) -> str:
        return self.secrets.line(words)[:SHOWN]
