"""Images in episodes, in real workers. The policy is scripted, and notes the images of each request."""

import asyncio
import sys

import numpy as np
import pytest
import torch
from pictures import pixels, png, with_patches
from scripted_episodes import ScriptedPool, answer, call, config_in, in_turns, results_of

from megarl.batch import Credit
from megarl.batches.batching import Rules, make_plan
from megarl.batches.image_tokens import ImageTokens
from megarl.batches.packing import segments_of
from megarl.batches.samples import SelectedSamples
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import load_prompts
from megarl.data.tasks import load_tasks
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.journal import Journal
from megarl.rollout.multi_turn.episodes import Episodes
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import HarmfulFinding, accepting
from megarl.types import SampleGroup

pytestmark = pytest.mark.processes

KIT = '''
import asyncio, base64, contextlib
import PIL.Image
from megarl.environments import OutOfTokens, chat_endpoint

def file(number):
    return open(f"{number}.png", "rb").read()

def part(number):
    url = "data:image/png;base64," + base64.b64encode(file(number)).decode()
    return {"type": "image_url", "image_url": {"url": url}}

def look(form: str):
    """Look.

    Args:
        form: Of the result.
    """
    return {
        "pillow": PIL.Image.open("1.png"),
        "trl": [{"type": "text", "text": "see <image>:"}, {"type": "image", "image": PIL.Image.open("2.png")}],
        "openai": [part(3), "and", part(1)],
        "mcp": {"type": "image", "data": base64.b64encode(file(2)).decode(), "mimeType": "image/png"},
        "bytes": file(3),
        "nested": {"screenshot": PIL.Image.open("1.png")},
        "damaged": file(1)[:-300],
        "url": {"type": "image_url", "image_url": {"url": "https://example.invalid/1.png"}},
    }[form]

class Zoom:
    def reset(self, image, **row):
        return ["Turned:", image.rotate(180)]

def user(*parts):
    return {"role": "user", "content": [*parts]}

async def branching(episode):
    await episode.generate()
    forks = [episode.fork() for _ in range(3)]
    for fork, number in zip(forks, (1, 2, 1)):
        fork.say(file(number), role="user")
    await asyncio.gather(*(fork.generate() for fork in forks))
    for number in (0, 3):
        await episode.branch([user(file(number), "1?")]).generate()

async def screens(episode):
    episode.say(file(episode.columns["screen"]), role="user")
    await episode.generate()

async def cut(episode):
    await episode.generate()
    episode.say([file(1), file(2)], role="user")
    with contextlib.suppress(OutOfTokens):
        await episode.generate()

async def last(episode):
    await episode.generate()
    episode.say(file(1), role="user")

async def mentions(episode):
    episode.say("<|image_pad|>?", role="user")
    await episode.generate()
    episode.say("1<|image_pad|>2", role="user")
    episode.say([file(1), "3<|image_pad|>"], role="user")
    await episode.generate()

async def blind(episode):
    episode.begin([{"role": "user", "content": episode.problem}])
    await episode.generate()

async def agent(episode):
    from openai import AsyncOpenAI, BadRequestError

    async with chat_endpoint(episode) as url, AsyncOpenAI(base_url=url, api_key="none") as client:
        async def ask(*chat):
            return (await client.chat.completions.create(model="m", messages=chat)).choices[0].message

        first = await ask(*episode.conversation)
        await ask(*episode.conversation, first, user(part(1)))
        await ask(user(part(2), {"type": "text", "text": "1?"}), first, user(part(1)))  # only an image differs
        try:
            await ask(user({"type": "image_url", "image_url": {"url": "https://example.invalid/1.png"}}))
        except BadRequestError as error:
            return float("never opened" in str(error))
'''
SERVER = '''
from mcp.server import MCPServer
from mcp.server.mcpserver import Image

server = MCPServer("eyes")

@server.tool(structured_output=False)
def shot():
    """Take a screenshot."""
    return ["Here.", Image("1.png")]

server.run()
'''
ROW = {"question": "1?", "image": "0.png"}


@pytest.fixture(scope="module")
def here(tmp_path_factory):
    folder = tmp_path_factory.mktemp("here")
    with_patches(folder / "gpt_oss", "gpt_oss")
    (folder / "kit.py").write_text(KIT)
    (folder / "eyes.py").write_text(SERVER)
    for number in range(4):  # of one size, so their placeholders are the same
        (folder / f"{number}.png").write_bytes(png(number))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        yield folder


def numbers(images):
    return [next(i for i in range(4) if np.array_equal(image.open(), pixels(i))) for image in images]


class Played(ScriptedPool):
    """Each token's log-prob tells the request that it was sampled for."""

    def __init__(self, folder, environment, policy=lambda _: answer("1"), rows=(ROW,), images=True, **more):
        config = config_in(folder, environment, rows, images=images, image_cache=str(folder / "cache"), **more)
        super().__init__(tokenizer := load_tokenizer(config.model.path), policy)
        self.requests, self.said, self.reader = [], [], Reader(config, tokenizer)
        self.prompts = load_prompts(config.data, "train", tokenizer, load_tasks(config, "train")["train"]).prompts[:]
        requests = [Request(one.token_ids.tolist(), i, images=one.images) for i, one in enumerate(self.prompts)]

        async def played():
            episodes = Episodes(config, self.reader, self, folder, self.said.append)
            try:
                sampling = Sampling(1.0, 1.0, 0, config.rollout.max_response_tokens)
                return await episodes.play(self.prompts, requests, sampling, lambda *_: None)
            finally:
                episodes.close()

        self.responses = asyncio.run(played())
        for prompt, response in zip(self.prompts, self.responses, strict=True) if images else ():
            self._check(prompt, response)

    def _response(self, request, limit):
        response = super()._response(request, limit)
        response.logprobs[:] = -len(self.requests)
        self.requests.append(request)
        return response

    def _check(self, prompt, response):
        """The learner finds each turn behind the tokens and the images that the engine had, and no other image."""
        read = np.concatenate([prompt.token_ids, response.token_ids])
        read = read if response.context_ids is None else response.context_ids
        processor, first = self.reader.processor, len(read) - len(response.token_ids)
        places = processor.places(read, response.images)
        assert sum(map(len, places)) == (read == processor.token_id).sum()
        for start in (turn["start"] for turn in response.episode["turns"]):
            path = np.arange(first + start) if response.parents is None else response.path_to(start)[:-1]
            request = self.requests[-int(response.logprobs[start])]
            assert read[path].tolist() == request.prompt_ids
            seen = [image for image, own in zip(response.images, places, strict=True) if np.isin(own, path).all()]
            assert tuple(seen) == request.images


def test_a_tool_returns_images_in_any_form_and_a_bad_one_costs_its_episode(here):
    def policy(context):
        forms = context.partition("forms=")[2].partition(";")[0].split(",")
        return in_turns(*(call("look", {"form": form}) for form in forms), answer("1"))(context)

    asked = ["pillow,trl,openai,mcp,bytes", "nested", "damaged", "url"]
    played = Played(here, {"tools": ["kit:look"]}, policy, [ROW | {"question": f"forms={one};"} for one in asked])
    good, *bad = played.responses
    assert good.failure is None and numbers(good.images) == [0, 1, 2, 3, 1, 2, 3] and played.said == []
    assert results_of(good) == ["<image>", "see [image]:<image>", "<image>and<image>", "<image>", "<image>"]
    assert played.reader.text_of(good.token_ids).count("<|image_pad|>") == 6
    for response, words in zip(bad, ["alone or in a list", "is damaged", "URLs are never opened"], strict=True):
        assert words in response.failure and numbers(response.images) == [0]

    def kept():
        return Journal(here / "run", print)

    (journal := kept()).of([request := Request([1], 1, step=0)], 1)
    journal.keep(request, good)
    assert [vars(image) for image in kept().of([request], 1)[0].images] == [vars(image) for image in good.images]
    (here / good.images[-1].path).unlink()
    assert kept().of([request], 1) == {}


def test_contexts_that_differ_only_in_an_image_are_different_branches(here):
    played = Played(here, {"name": "kit:branching"})
    assert [numbers(request.images) for request in played.requests] == [[0], [0, 1], [0, 2], [0, 1], [0], [3]]
    assert played.requests[1].prompt_ids == played.requests[2].prompt_ids
    assert played.requests[0].prompt_ids == played.requests[5].prompt_ids
    assert numbers(played.responses[0].images) == [0, 1, 2, 3]


@pytest.mark.parametrize("name", ["branching", "screens"])
def test_a_plan_counts_the_tokens_of_images_that_have_equal_placeholders(here, name):
    played = Played(here, {"name": f"kit:{name}"}, rows=[ROW | {"screen": number} for number in (1, 2)])
    group = SampleGroup(played.prompts[0], [one.as_sample(i) for i, one in enumerate(played.responses)])
    kept = SelectedSamples([group], Credit(torch.ones(2, dtype=torch.bool), torch.ones(2)))
    batch = ImageTokens(played.reader.processor, kept.select(torch.arange(2)).batch(), [0, 1]).batch
    assert make_plan(kept, Rules(1, 10**6, share_prompts=True)).tokens >= len(segments_of(batch, [0, 1], True).token)


@pytest.mark.full
def test_an_agent_sends_images_as_data_urls(here):
    played = Played(here, {"name": "kit:agent"})
    (response,) = played.responses
    assert [numbers(request.images) for request in played.requests] == [[0], [0, 1], [2, 1]]
    assert [turn["after"] for turn in response.episode["turns"]] == [None, 0, None] and response.score == 1
    assert response.images[0].path == str(here / "0.png")


@pytest.mark.full
def test_the_limit_never_cuts_through_an_image(here):
    (whole,) = Played(here, {"name": "kit:cut"}).responses
    last = np.flatnonzero(whole.token_ids == load_tokenizer(here / "gpt_oss").convert_tokens_to_ids("<|image_pad|>"))[
        -1
    ]
    for tokens, expected in ((last, [0, 1]), (last + 1, [0, 1, 2])):
        (response,) = Played(here, {"name": "kit:cut"}, tokens=int(tokens)).responses
        assert numbers(response.images) == expected and response.truncated


def test_an_image_never_takes_the_place_of_placeholders_that_the_policy_has_written(here, monkeypatch):
    monkeypatch.setattr(Played, "_check", lambda *_: None)

    def played(name, count):  # an image has six
        return Played(here, {"name": f"kit:{name}"}, lambda _: answer("<|image_pad|>" * count)).responses[0]

    assert (few := played("cut", 5)).failure is None and numbers(few.images) == [0, 1, 2]
    assert "placeholders" in str(played("cut", 6).failure)
    assert (unread := played("last", 6)).failure is None and numbers(unread.images) == [0]


@pytest.mark.full
def test_reset_gets_the_rows_pixels_and_may_return_an_image(here):
    played = Played(here, {"factory": "kit:Zoom"})
    first, turned = played.requests[0].images
    assert numbers([first]) == [0] and np.array_equal(turned.open(), pixels(0).rotate(180))
    assert "1?Turned:<|vision_start|>" in played.contexts[0]


@pytest.mark.full
def test_an_mcp_servers_images_are_seen_or_the_user_is_told(here, capsys):
    environment = {"mcp_servers": {"eyes": {"command": sys.executable, "args": ["eyes.py"]}}}
    policy, rows = in_turns(call("shot", {}), answer("1")), [{"question": "1?"}] * 2
    played = Played(here, environment, policy, rows)
    assert results_of(played.responses[0]) == ["Here.\n<image>"] and numbers(played.responses[0].images) == [1]
    with pytest.raises(HarmfulFinding, match="a tool returns images"):
        Played(here, environment, policy, rows, images=False)
    with accepting([Harmful.UNSEEN_EPISODE_IMAGES]):
        played = Played(here, environment, policy, rows, images=False)
    assert results_of(played.responses[0]) == ["Here.\n[image]"] and played.responses[0].images is None
    assert capsys.readouterr().err.count("set data.images=true") == 1


@pytest.mark.full
def test_no_image_of_an_episode_goes_unseen_without_a_word(here):
    with pytest.raises(HarmfulFinding, match="none of the row's images"):
        Played(here, {"name": "kit:blind"})
    policy = in_turns(call("look", {"form": "pillow"}))
    for environment in ({"name": "kit:cut"}, {"tools": ["kit:look"]}):
        with accepting([Harmful.UNSEEN_EPISODE_IMAGES]):
            (response,) = Played(here, environment, policy, [{"question": "1?"}], images=False).responses
        assert "set data.images=true" in response.failure


def test_a_text_may_mention_the_image_token_beside_an_image(here):
    played = Played(here, {"name": "kit:mentions"})
    assert played.responses[0].failure is None and numbers(played.responses[0].images) == [0, 1]
    assert all(text in played.contexts[-1] for text in ("[image]?", "1[image]2", "3[image]"))
