"""Keys stay out of all text that leaves a process, and other text stays as it is."""

from urllib.parse import quote

import pytest
from generated.advice import KEYS

from megarl.runtime.messages.log import also_to, log
from megarl.runtime.messages.secrets import redacted

KEY = "f3A9c0d17be24a6e8815Zq"  # made up, and without a well-known prefix


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, KEY) for name in ("GRADER_API_KEY", "HF_TOKEN", "JUDGE_KEY", "DB_PASSWORD", "MY_SECRET", "API_KEY_2")),
        ("AWS_SECRET_ACCESS_KEY", "/Jalr9UtnFEMI/K7MDENG+bPxRfiCYMADEUPKEY1"),
        ("GRADER_TOKEN", "0b6f1c52-7a1d-4c0e-9a55-1d2e3f4a5b6c"),
        ("DB_PASSWORD", "p@ss/w0rd&x"),
        ("GRADER_KEY", f"{KEY}\n"),
        ("AUTHORIZATION", f"Basic {KEY}"),
    ],
)
def test_a_variables_key_is_hidden_wherever_it_stands(name, value, monkeypatch):
    monkeypatch.setenv(name, value)
    key = value.split()[-1]
    assert redacted(f"{key} is invalid: {key!r}, /v1/{quote(key, safe='')}") == "*** is invalid: '***', /v1/***"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("GOOGLE_APPLICATION_CREDENTIALS", "/etc/keys/service-account-17.json"),
        ("SSH_AUTH_SOCK", "/tmp/ssh-XXk3J9aQ/agent.1234"),
        ("SSH_KEY", "~/.ssh/id_ed25519"),
        ("SIGNING_KEY", "keys/signing.pem"),
        ("PWD", "/home/me/Run2"),
        ("TOKEN_URL", "https://login.example/oauth2/token"),
        ("OPENAI_API_KEY", "EMPTY"),
        ("POSTGRES_PASSWORD", "postgres"),
        ("BATCH_TOKENS", "16777216"),
        ("TOKENIZER", "HuggingFaceTB/SmolLM2-135M-Instruct"),
        ("RUN_ID", KEY),
    ],
)
def test_paths_words_numbers_and_other_variables_stay(name, value, monkeypatch):
    monkeypatch.setenv(name, value)
    assert redacted(f"can't use {value} here") == f"can't use {value} here"


@pytest.mark.parametrize(
    "advice",
    [
        "lower learner.micro_batch_tokens=16777216; or set rollout.max_response_tokens=32768.",
        "write api_key=${GRADER_KEY} or password=$PASSWORD, and export HF_TOKEN=...",
        "reward.judge.api_key_env=JUDGE_API_KEY data.answer_key=final_answer_2",
        "git@host:me/repo and ssh://git@host/repo, https://huggingface.co/Qwen/Qwen3-30B-A3B-Instruct-2507",
    ],
)
def test_advice_stays(advice):
    assert redacted(advice) == advice


def test_no_config_key_is_taken_for_a_secrets_name():
    overrides = [f"{key}={'16777216' if key.endswith('tokens') else 'my_module:Function2024'}" for key in KEYS]
    assert [override for override in overrides if redacted(override) != override] == []


def test_a_message_reaches_the_terminal_and_the_logs_handlers_without_keys(monkeypatch, capsys):
    monkeypatch.setenv("GRADER_KEY", KEY)
    messages = []
    with also_to(messages.append):
        log(f"alarm: {KEY} at https://me:hunter2hunter@host/v1?api_key=anotherKey123 with sk-0123456789abcdefgh")
    assert messages == ["alarm: *** at https://me:***@host/v1?api_key=*** with ***"]
    assert capsys.readouterr().err == f"megarl: {messages[0]}\n"
