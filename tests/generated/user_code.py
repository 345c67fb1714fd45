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
    return {"score": hashed(solution_str, 3) / 2, "length": len(solution_str), "feedback": f"{len(solution_str)}"}


def abstaining(completions, **columns):
    return [[None, 0.0, 1.0, 0.0, 1.0][hashed(str(text), 5)] for text in completions]


def crashing(response, answer):
    return 6 / (hashed(response, 4) or response.strip() == (answer or "1")) - 4  # which is tried before the run


async def _turns(episode):
    first = await episode.generate(max_tokens=3)
    if hashed(first, 3):
        episode.say("+1")
        return first + await episode.generate(stop=["5"])
    return first


async def two_turns(episode):
    episode.give_feedback(f"{hashed(await _turns(episode), 1000)}")


async def scored_turns(episode):
    return float(hashed(await _turns(episode), 2))


async def by_state(episode):
    return float(hashed(f"{await _turns(episode)} {episode.step} {episode.state.get('tokens')}", 2))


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
    return advantages * log_ratio.clamp(max=20).exp().tanh() + 0.01 * logprobs


def some_groups(row_ids, correct, step):
    return bool(hashed(f"{row_ids[0]} {correct.sum()} {step}", 4)), {"samples": len(correct)}


def some_samples(responses, task_names, lengths):
    return [hashed(f"{given}", 5) > 1 for given in zip(responses, task_names, lengths.tolist(), strict=True)]


def of_terms(*, terms, rows, rewards, truncated):
    scores = sum(values.nan_to_num() for values in terms.values())
    count = sum(~values.isnan() for values in terms.values())
    digits = [sum(int(c) for c in row.get("question") or row["problem"] if c.isdigit()) for row in rows]
    return scores / count.clamp(min=1) - rewards.new_tensor(digits) / 17 - 0.25 * truncated, {"digits": sum(digits)}


def of_tokens(*, rewards, token_ids, rollout_logprobs, turn_rewards):
    given = zip(rewards - rewards.mean(), token_ids, rollout_logprobs, turn_rewards, strict=True)
    return [reward * (1 + ids % 3) + 0.02 * logprobs.cumsum(0) + turns for reward, ids, logprobs, turns in given]


def of_response(logprobs, log_ratio, advantages, entropy, ref_logprobs=None, *, bonus):
    """It depends on the order of the tokens."""
    value = advantages * (log_ratio.cumsum(0) / 4).tanh() + bonus * entropy * logprobs.mean().sigmoid()
    if ref_logprobs is not None:
        value = value - 0.05 * (logprobs - ref_logprobs).mean().sigmoid()
    return value, {"tokens": len(logprobs)}


def resampling(*, problem, correct, step, state, under_original=False):
    from megarl.algorithms import Resample  # the interpreters of rewards and environments may lack megarl

    draws = hashed(f"{problem} {correct.sum()} {step} {state.get('tokens')}", 3)
    return [Resample(f"{hint}{problem}", hint, under_original=under_original) for hint in range(1, draws + 1)]


def under_original(*, problem, correct, step, state):
    return resampling(problem=problem, correct=correct, step=step, state=state, under_original=True)


def giving(*, token_ids, row_ids, pool_pass_rate, state):
    from megarl.algorithms import Given

    tokens, choice = token_ids[0].flip(0).tolist(), hashed(f"{row_ids[0]} {state.get('tokens')}", 3)
    responses = [
        Given(tokens, score=1.0, single_turn=True),
        Given(tokens[:2], score=0.0, logprobs=[-1.5, -0.25][: len(tokens)], single_turn=True),
    ]
    return responses[:choice], {"pass_rate": pool_pass_rate[0]}


def teacher_prompt(*, problem, responses, feedback, step, state):
    """Some samples get none, some share one, and some get one of their own."""
    choices = [hashed(f"{response} {step} {state.get('tokens')}", 3) for response in responses]
    texts = [[None, f"{step};{problem}", f"{text}{'7' * 17}{i}{problem}"] for i, text in enumerate(feedback)]
    return [own[choice] for own, choice in zip(texts, choices, strict=True)]


def of_scoring(*, rewards, logprobs, entropy, added, pool_pass_rate, state, ref_logprobs=None):
    confidence = [values.mean().sigmoid() + 0.1 * entropy[i][-1] for i, values in enumerate(logprobs)]
    for i, values in enumerate(ref_logprobs or ()):
        confidence[i] += (values - logprobs[i]).mean().tanh()
    return rewards - pool_pass_rate + 0.5 * added + rewards.new_tensor(confidence) + state.get("tokens", 0) % 3 / 4


def of_marks(*, logprobs, old_logprobs, rollout_logprobs, advantages, added, off_policy, step, state):
    weight = 1 + 0.5 * added + off_policy * rollout_logprobs.exp() + step / 4 + state.get("tokens", 0) % 3
    return weight * advantages * (logprobs - old_logprobs).clamp(max=20).exp().tanh(), {
        "tokens": state.get("tokens", 0)
    }


def curriculum(run, state, step, row_ids, lengths, most=3):
    state["retired"] = [*dict.fromkeys([*state.get("retired", ()), *row_ids])][:most]
    state["tokens"] = state.get("tokens", 0) + int(lengths.sum())
    run.retire(state["retired"])
    if step == 1:
        run.save()
    return {"tokens": state["tokens"]}
