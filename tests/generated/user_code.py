"""The rewards, environments and recipe functions of generated configs. Scores are hashes, so any model has a signal."""

import asyncio
import zlib


def hashed(text, values):
    return zlib.crc32(text.encode()) % values


def coin(response, answer):
    return float(hashed(response, 2))


def signed(response, answer):
    return hashed(response, 7) / 2 - 1.5


def graded(completions, **columns):  # as for TRL
    return [hashed(str(text), 5) / 4 for text in completions]


async def compute_score(data_source, solution_str, ground_truth, extra_info):  # as for verl
    return {"score": hashed(solution_str, 3) / 2, "length": len(solution_str)}


def abstaining(completions, **columns):
    return [[None, 0.0, 1.0, 0.0, 1.0][hashed(str(text), 5)] for text in completions]


async def _turns(episode):
    first = await episode.generate(max_tokens=3)
    if hashed(first, 3):
        episode.say("+1")
        return first + await episode.generate(stop=["5"])
    return first


async def two_turns(episode):
    await _turns(episode)


async def scored_turns(episode):
    return float(hashed(await _turns(episode), 2))


async def raising(episode):
    return 1 / await scored_turns(episode)


async def chat(episode):
    message = await episode.chat(max_tokens=3)
    if hashed(message["content"] or "", 3):
        episode.say("1", role="user")
        await episode.chat()


async def branching(episode):
    first, _ = await asyncio.gather(episode.generate(max_tokens=2), episode.generate(max_tokens=2))
    other = episode.fork()
    other.say("+2")
    episode.say("+1")
    last = await asyncio.gather(other.generate(max_tokens=2), episode.generate(max_tokens=2))
    return float(hashed(first + "".join(last), 2))


async def delegating(episode):
    first = await episode.generate(max_tokens=2)
    await episode.branch([{"role": "user", "content": f"{hashed(first, 9)}+1="}]).generate(max_tokens=2)
    episode.say("1", role="user")
    await episode.generate(max_tokens=2)


async def rewarding(episode):
    first = await episode.generate(max_tokens=2)
    episode.reward(hashed(first, 3) - 1)
    episode.say("+1")
    second, _ = await asyncio.gather(episode.generate(max_tokens=2), episode.generate(max_tokens=2))
    episode.reward(0.5)
    return float(hashed(second, 2))


def advantage(rewards, prompts, correct, lengths):
    return rewards - rewards.mean() + 0.1 * correct - 0.01 * lengths


def objective(logprobs, log_ratio, advantages):
    return advantages * log_ratio.exp().tanh() + 0.01 * logprobs


def some_groups(row_ids, correct, step):
    return bool(hashed(f"{row_ids[0]} {correct.sum()} {step}", 4)), {"samples": len(correct)}


def some_samples(responses, task_names, lengths):
    return [hashed(f"{given}", 5) > 1 for given in zip(responses, task_names, lengths.tolist(), strict=True)]


def of_terms(terms, rows, rewards, truncated):
    scores = sum(values.nan_to_num() for values in terms.values())
    count = sum(~values.isnan() for values in terms.values())
    digits = [sum(int(c) for c in row.get("question") or row["problem"] if c.isdigit()) for row in rows]
    return scores / count.clamp(min=1) - rewards.new_tensor(digits) / 17 - 0.25 * truncated, {"digits": sum(digits)}


def of_tokens(rewards, token_ids, rollout_logprobs, turn_rewards):
    given = zip(rewards - rewards.mean(), token_ids, rollout_logprobs, turn_rewards, strict=True)
    return [reward * (1 + ids % 3) + 0.02 * logprobs.cumsum(0) + turns for reward, ids, logprobs, turns in given]


def of_response(logprobs, log_ratio, advantages, entropy, ref_logprobs=None, *, bonus):
    """It depends on the order of the tokens."""
    value = advantages * (log_ratio.cumsum(0) / 4).tanh() + bonus * entropy * logprobs.mean().sigmoid()
    if ref_logprobs is not None:
        value = value - 0.05 * (logprobs - ref_logprobs).mean().sigmoid()
    return value, {"tokens": len(logprobs)}


def curriculum(run, state, step, row_ids, lengths, most=3):
    state["retired"] = [*dict.fromkeys([*state.get("retired", ()), *row_ids])][:most]
    state["tokens"] = state.get("tokens", 0) + int(lengths.sum())
    run.retire(state["retired"])
    if step == 1:
        run.save()
    return {"tokens": state["tokens"]}
