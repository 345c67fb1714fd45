"""The samples that the user's hook adds to a group, built from what it returns to the oracle."""

from dataclasses import replace
from itertools import count

import numpy as np

from oracle.drawn import IMAGE, Drawn
from oracle.prompts import stable_hash
from oracle.records import Run
from oracle.report import Inconsistent


def problem_of(run: Run, sample: Drawn) -> str:
    problem = sample.row[run.of_tasks[sample.record.get("task", "")].data.prompt_key]
    users = [turn["content"] for turn in problem if turn["role"] == "user"] if isinstance(problem, list) else [problem]
    return str(users[-1])


def added_samples(run: Run, step: int, first: Drawn, requests: list) -> list[Drawn]:
    """`first`: any sample of the group. The journal must have each under a seed made of its prompt and its tokens."""
    config, record = run.config, first.record
    task = record.get("task", "")
    prompts, rows = run.of_tasks[task], run.added(step).get(record["prompt_id"], [])
    original, limit, wanted = (
        prompts.encoded(first.row),
        config.recipe.max_added or config.schedule.samples_per_prompt,
        [],
    )
    for request in requests:
        if hasattr(request, "problem"):
            changed = prompts.encoded(with_problem(first.row, prompts.data.prompt_key, request.problem))
            fits = len(changed) <= prompts.data.max_prompt_tokens
            wanted += [(changed, None, request.under_original)] * (request.samples if fits else 0)
        elif len(tokens := tokens_of(request.response, prompts.tokenizer)) <= run.conversation_limit(task):
            logprobs = np.zeros(len(tokens)) if request.logprobs is None else request.logprobs
            wanted.append((original, [tokens, np.float32(logprobs).tolist(), request.score], True))
    if len(wanted := wanted[:limit]) != len(rows):
        raise Inconsistent(f"{len(rows)} samples were added to {record['prompt_id']}, not {len(wanted)}")
    samples = []
    for place, row, (prompt, response, off_policy) in zip(count(), rows, wanted):
        seed = stable_hash(config.run.seed, "added", step, record["prompt_id"], place)
        sent = [prompts.placeholder if token == IMAGE else token for token in prompt]
        sample = run.drawn(step, row, stable_hash(seed, sent, response), original if off_policy else prompt)
        if response and response[2] not in (None, sample.reward):
            raise Inconsistent(f"{sample.name} has the reward {sample.reward}, not its score {response[2]}")
        samples.append(replace(sample, added=True, off_policy=off_policy, routes=None if off_policy else sample.routes))
    return samples


def tokens_of(response, tokenizer) -> list[int]:
    """A text is only right for a model whose turns end with its EOS."""
    if isinstance(response, str):
        return [*tokenizer(response, add_special_tokens=False)["input_ids"], tokenizer.eos_token_id]
    return [int(token) for token in response]


def with_problem(row: dict, key: str, text: str) -> dict:
    if not isinstance(row[key], list):
        return row | {key: text}
    last = max(place for place, turn in enumerate(row[key]) if turn["role"] == "user")
    return row | {key: [turn | {"content": text} if place == last else turn for place, turn in enumerate(row[key])]}
