"""The config section `teacher`."""

import re

from pydantic import Field, model_validator

from megarl.config.section import Runtime, Section
from megarl.runtime.messages.secrets import VARIABLE
from megarl.types import UserError
from megarl.workers.services.policy import WAIT_MINUTES

KEY_VARIABLE = "environment variable that holds the API key; null: OPENAI_API_KEY for OpenAI's own URL, else no key"


def check_server(section: str, url: str, variable: str | None) -> None:
    """Raises UserError. Its message repeats no value, which may be a key."""
    name, plain = section.rpartition(".")[2], re.fullmatch(r"(?i)https?://[^/?#@:][^/?#@]*([/#][^?]*)?\??", url.strip())
    if not plain and not VARIABLE.search(url):
        raise UserError(
            f"{section}.url must be like http://{name}:8000/v1, without credentials or a query; the key belongs in "
            f"the environment ({section}.api_key_variable, or ${{NAME}} in the URL)"
        )
    if variable is not None and not re.fullmatch(r"[A-Z_][A-Z0-9_]*", variable):
        raise UserError(
            f"{section}.api_key_variable is the name of a variable, such as {name.upper()}_KEY, not the key"
        )


class TeacherConfig(Section):
    """A model that vLLM serves, as the KL's reference."""

    url: Runtime[str] = Field(
        description="base URL, such as http://teacher:8000/v1; ${NAME} is an environment variable"
    )
    model: str = Field(min_length=1, description="model name on that server")
    api_key_variable: Runtime[str | None] = Field(None, description=KEY_VARIABLE)
    concurrency: Runtime[int] = Field(64, ge=1, le=1000, description="requests in flight")
    timeout_seconds: Runtime[float] = Field(120.0, gt=0, description="timeout of one request")
    retries: Runtime[int] = Field(3, ge=0, description="retries of a request that fails while others succeed")
    wait_minutes: Runtime[float] = Field(
        WAIT_MINUTES, ge=0, description="how long to wait for a server that is down; then the run saves and stops"
    )

    @model_validator(mode="after")
    def _is_usable(self) -> TeacherConfig:
        check_server("teacher", self.url, self.api_key_variable)
        return self
