"""RLSD (arXiv 2604.03128): the reward gives an advantage its sign, and a teacher that knows the answer its size."""


def with_answer(*, problem, answer):
    return f"{problem}\nThe answer is {answer}."


def advantage(*, rewards, prompts, logprobs, ref_logprobs, step, mix=0.5, clip=0.2, decay_steps=50):
    """GRPO's advantage, with more weight on the tokens on which the teacher agrees with the reward."""
    mix *= max(1 - (step - 1) / decay_steps, 0)
    advantages = []
    for reward, prompt, own, teacher in zip(rewards, prompts, logprobs, ref_logprobs, strict=True):
        group = rewards[prompts == prompt]
        value = (reward - group.mean()) / (group.std().nan_to_num() + 1e-6)
        weights = (value.sign() * (teacher - own)).exp().clamp(1 - clip, 1 + clip)
        advantages.append(value * (1 - mix + mix * weights))
    return advantages
