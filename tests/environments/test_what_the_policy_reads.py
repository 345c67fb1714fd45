"""The policy reads what the environment has said, in forks and in tools' errors too."""

import pytest
from scripted_episodes import answer, call, config_in, in_turns, play, results_of

from megarl.runtime.messages.secrets import Secrets, redacted

GAME = """
async def play(episode):
    said = await episode.turn()
    episode.say("The key is under the mat.", role="user")
    left = episode.fork()
    left.say("Try the left door.", role="user")
    await left.fork().chat()
    await left.chat()
    for fork in (left.fork(), episode.fork(said.turn)):
        fork.say("Go on.", role="user")
        await fork.chat()
    return 1
"""
AT_ONCE = """
import asyncio

async def play(episode):
    async def ask(question):
        episode.say(question, role="user")
        await episode.chat()

    if episode.problem == "Later?":
        await episode.chat()
    await asyncio.gather(ask("Left?"), ask("Right?"))
    return 1
"""
ERROR = "refund primary_key=INV-2024-00017 first; see https://shop.example/orders/123e4567-e89b-12d3-a456-426614174000"


@pytest.mark.processes
def test_a_fork_reads_once_what_was_said_before_it_unless_it_names_a_turn(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "game.py").write_text(GAME)
    _, contexts = play(config_in(tmp_path, {"name": "game:play"}), tmp_path, lambda _: answer("Fine."))
    counts = [(context.count("under the mat"), context.count("left door")) for context in contexts]
    assert counts == [(0, 0), (1, 1), (1, 1), (1, 1), (0, 0)]


@pytest.mark.processes
@pytest.mark.parametrize("question", ["First?", "Later?"])
def test_a_concurrent_turn_reads_what_was_said_before_it(tmp_path, monkeypatch, question):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "at_once.py").write_text(AT_ONCE)
    config = config_in(tmp_path, {"name": "at_once:play"}, [{"question": question}])
    _, (*_, left, right) = play(config, tmp_path, lambda _: answer("Fine."))
    assert right == left.replace("Left?", "Left?<|end|><|start|>user<|message|>Right?") != left


@pytest.mark.processes
def test_a_tools_error_loses_only_the_known_values_of_secrets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHOP_API_KEY", "k3y-0f-th3-sh0p")
    monkeypatch.setenv("SHOP_DATABASE", "postgres://shop:pa55-w0rd-9@db/shop")
    message = f"{ERROR} k3y-0f-th3-sh0p postgres://shop:pa55-w0rd-9@db"
    (tmp_path / "shop.py").write_text(f'def refund() -> str:\n    """Refund."""\n    raise ValueError({message!r})')
    config = config_in(tmp_path, {"tools": ["shop:refund"]})
    (response,), _ = play(config, tmp_path, in_turns(call("refund", {}), answer("Done.")))
    assert results_of(response) == [str({"error": f"{ERROR} *** postgres://shop:***@db"})]


def test_a_servers_error_loses_only_its_known_secrets():
    assert Secrets("", ["Bearer t0ken-0f-it"]).hide_known(f"{ERROR} t0ken-0f-it") == f"{ERROR} ***"


def test_an_error_that_quotes_a_degenerate_argument_is_redacted_without_backtracking():
    assert redacted("row_key=" + "ab_" * 200 + "-") == "row_key=***"
    assert redacted(url := "https://shop.example/" + "z" * 300_000) == url
