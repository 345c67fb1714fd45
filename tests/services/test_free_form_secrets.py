"""A secret in a free-form setting reaches the user's code, and no record or message."""

import json
import traceback

import pytest

from megarl.commands.report.runs import read_so_far
from megarl.config import dump_config, parse_config, yaml12
from megarl.config.overrides import apply_overrides
from megarl.plugins.calls import UserFunction
from megarl.run.early_checks import check_secrets
from megarl.run.export_files import policy_files
from megarl.run.privacy import config_record
from megarl.run.resume import differing
from megarl.runtime.messages.recorded_secrets import with_placeholders
from megarl.runtime.messages.secrets import public, with_variables
from megarl.runtime.messages.terminal import findings_of
from megarl.types import UserError
from megarl.workers.services.model_server import ModelServer

KEY = "MadeUp1234567890madeUp12"
NAMES = "api_key apiKey X-Api-Key OPENAI_API_KEY_2 key token hf_token judge_key password client_secret auth"
NAMES += " password_db key_openai openaikey"
SECRETS = [
    *({name: KEY} for name in NAMES.split()),
    {"headers": {"Authorization": f"Bearer {KEY}"}},
    {"servers": [{"credentials": {"first": KEY}}]},
    {"api_keys": [KEY]},
    {"auth_header": f"Basic {KEY}"},
    {"lines": [f"X-Api-Key: {KEY}", ["x-api-key", KEY], json.dumps({"api_key": KEY})]},
    {"command": ["serve", "--token", KEY, f"--api-key={KEY}"]},
    {"database": f"postgresql://me:{KEY}@host/db"},
    {"endpoint": f"https://host/v1?a=b&key={KEY}"},
    {"notify": f"https://host/services/{KEY}"},
]
HARMLESS = {"max_tokens": 100, "answer_key": "Answer-2024", "hint_key": "worked_solution", "think_token": "</think>"}
HARMLESS |= {"tokenizer": "Qwen/Qwen3-4B", "api_key_variable": "MY_KEY", "use_auth": True, "keywords": ["step-by-step"]}
HARMLESS |= {"template": "Solve ${MY_KEY} for $$5, ${x}", "path": "${MY_KEY}", "search": "http://host/a?q=${MY_KEY}"}
HARMLESS |= {"pass_rate": 0.5, "top_tokens": {"hint": "Use ${MY_KEY} here"}, "max_new_tokens": "${MY_KEY}"}
HARMLESS |= {"reference_key": "r1_solution_v2", "reward_key": "eval/pass@1", "fork_tokens": [" However", "◁think▷"]}
HARMLESS |= {"api_token_limit": 200, "rules": "Password: ${word}. Key: the last digit"}
RECEIVED = []


def fail(**settings):
    RECEIVED.append(settings)
    raise RuntimeError(f"refused {settings}")


def config_of(settings):
    return parse_config(
        {
            "model": {"path": "built-in"},
            "data": {"train": "arithmetic"},
            "run": {"callbacks": ["mine:notify"], "callback_arguments": settings},
            "recipe": {"base": "grpo", "advantage": "mine:advantage", "arguments": settings},
            "reward": {"name": "judge", "judge": {"url": "http://127.0.0.1/v1", "model": "m", "request": settings}},
            "rollout": {"vllm": {"additional_config": settings}},
        }
    )


def replaced(settings, text):
    return json.loads(json.dumps(settings).replace(KEY, text))


@pytest.mark.parametrize("settings", SECRETS, ids=lambda settings: next(iter(settings)))
def test_a_secret_is_hidden_and_may_come_from_the_environment(settings, monkeypatch, capsys):
    monkeypatch.setenv("MY_KEY", KEY)
    from_variable = replaced(settings, "${MY_KEY}")
    assert with_variables(from_variable, "recipe.arguments") == settings
    assert KEY not in str(public(settings, "tasks.a.environment.verifiers.env"))
    for written in (settings, from_variable):
        function = UserFunction("run.callbacks", f"{__name__}:fail", (), written)
        function.explain()
        with pytest.raises(UserError, match="refused") as failure:
            function({})
        printed = "".join(traceback.format_exception(failure.value)) + capsys.readouterr().err
        assert RECEIVED.pop() == settings and KEY[-8:] not in printed


@pytest.mark.slow
def test_no_export_report_tracker_or_judges_error_has_a_secret(tmp_path):
    config = config_of({"all": SECRETS, "openai": f"sk-{KEY}", "max_tokens": 4321})
    (tmp_path / "config.yaml").write_text(dump_config(config))
    judge = ModelServer("reward.judge", config.reward.judge.model_dump(), at_root=False)
    records = policy_files(config, "train"), read_so_far(tmp_path).settings, public(config.model_dump())
    for record in (*records, judge.shown(f"4321: wrong key {KEY}"), differing(config, config_of({}), ())):
        assert KEY not in str(record) and "4321" in str(record)


def test_other_values_are_shown_and_passed_as_they_are_written(monkeypatch):
    monkeypatch.setenv("MY_KEY", KEY)
    assert public(HARMLESS, "recipe.arguments") == with_variables(HARMLESS, "recipe.arguments") == HARMLESS
    assert findings_of(lambda: check_secrets(config_of(HARMLESS))) == []
    assert config_record(config_of(HARMLESS)) == dump_config(config_of(HARMLESS))


def test_a_run_resumes_after_its_keys_are_rotated_and_moved_to_the_environment_as_advised(monkeypatch):
    before, now = config_of({"all": SECRETS}), config_of({"all": replaced(SECRETS, "${MY_KEY}")})
    assert "export MEGARL_SECRET_" in findings_of(lambda: check_secrets(before))[0].message
    with pytest.raises(UserError, match="no environment variable MY_KEY"):
        check_secrets(now)
    monkeypatch.setenv("MY_KEY", KEY[::-1])
    assert findings_of(lambda: check_secrets(now)) == differing(now, before, ()) == []
    assert differing(now, parse_config(yaml12.load(config_record(before))), ()) == []
    assert differing(config_of({"hint_key": "hint"}), config_of({"hint_key": "solution"}), ())


@pytest.mark.parametrize("settings", [*SECRETS, {"openai": f"use sk-{KEY}", "password": 1234}])
def test_a_recorded_config_has_variables_that_restore_its_secrets_and_are_never_sent(settings, monkeypatch):
    config = config_of(settings)
    text, (_, variables) = config_record(config), with_placeholders(config.model_dump(mode="json"))
    recorded = parse_config(yaml12.load(text))
    assert KEY not in text and "1234" not in text and config_record(recorded) == text
    assert differing(config, recorded, ()) == [] and public(config.model_dump()) == public(recorded.model_dump())
    with pytest.raises(UserError, match=f"no environment variable ({'|'.join(variables)}); export it"):
        check_secrets(recorded)
    with pytest.raises(UserError, match="no environment variable MEGARL_SECRET_"):
        UserFunction("run.callbacks", f"{__name__}:fail", (), recorded.run.callback_arguments)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert parse_config(yaml12.load(text)).model_dump() == config.model_dump()


def test_a_malformed_override_is_not_repeated_with_its_secret():
    with pytest.raises(UserError, match="is not a YAML value") as refused:
        apply_overrides({}, [f"recipe.arguments.password=@{KEY}"])
    assert KEY not in str(refused.value)
