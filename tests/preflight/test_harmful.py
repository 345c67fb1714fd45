"""Each harmful finding refuses or stops a run. Following its advice, or accepting it, lets the run go on."""

import ast
import json
import os
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from chat_templates import TEMPLATES, tokenizer_for
from peft_folders import make_stacked_adapter
from pictures import png
from tiny_models import make_model
from vision_models import make_vision_model

import megarl
from megarl.commands.api import launch
from megarl.config import dump_config, load_config
from megarl.loop.preflight import check_run
from megarl.run.models import with_models
from megarl.run.resume import run_folder
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import Severity
from megarl.runtime.messages.terminal import HarmfulFinding, accepting, findings_of, harmful, obeys_accept
from megarl.types import UserError

PAGE = Path(__file__).parents[2] / "docs/troubleshooting.md"
CONFIG = """
run: {dir: run, steps: 2, export: false}
model: {path: built-in}
data: {train: train.jsonl, max_prompt_tokens: 32}
schedule: {prompts_per_step: 4, samples_per_prompt: 2}
rollout: {max_response_tokens: 8}
"""
EXPIRING = """
def score(completions, trainer_state, **columns):
    if trainer_state.global_step >= 1:
        raise PermissionError("the key has expired")
    return [len(text) % 2 for text in completions]
"""


def jsonl(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def sums(numbers=range(8), **columns):
    return [{"question": f"{n}+1=", "answer": str(n + 1), **columns} for n in numbers]


@dataclass(frozen=True)
class Case:
    """A mistake in a run of CONFIG. Its message must name each key that `fix` sets."""

    finding: Harmful | None  # None: a refusal that run.accept doesn't lift, since a key settles it
    words: str  # of the message
    overrides: list[str] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)  # by default, train.jsonl holds `sums()`
    fix: list[str] = field(default_factory=list)  # overrides that follow the advice
    fixed_files: dict[str, str] = field(default_factory=dict)  # edits that follow it
    during_run: bool = False  # the checks can't find it, so the test trains
    command: str = "train"
    resumes: bool = False
    make: Callable[[], object] = lambda: None  # writes its other files, such as models
    follow: Callable[[], object] | None = None  # edits those as the advice says
    needs: tuple[str, ...] = ()  # programs


MISTAKES = """
import random
from megarl.algorithms import Given

COEF = [1.0]

def brief(response, answer): return float(len(response) < 3)
def avoids(response, banned): return float(banned not in response)
def swapped(question, answer): return 0.0
def by_source(data_source, solution_str, ground_truth, extra_info): return {"a": 1.0}[data_source]
def any_source(data_source, solution_str, ground_truth, extra_info): return 1.0
def positional(r, groups, ok, n): return r
def confirmed(r, groups, ok, n, /): return r
def with_reference(logprobs, advantages, ref_logprobs=None): return logprobs * advantages
def detached(logprobs, advantages, entropy): return logprobs.detach() * advantages + entropy
def attached(logprobs, advantages, entropy): return logprobs * advantages + entropy
def noisy(logprobs): return logprobs * random.random()
def seeded(logprobs, step): return logprobs * random.Random(step).random()
def scaled(logprobs): return logprobs * COEF[0]
def set_global(step): COEF[0] += 1
def set_state(state): state["coef"] = state.get("coef", 1) + 1
def mixed(correct): return bool(correct.any())
def unboxed(): return Given("1")
def scored(): return Given("1", score=1)

async def scoring(episode): return float(len(await episode.generate()) < 3)
async def unsure(episode): return await scoring(episode)
async def seeing(episode): await episode.generate()
async def blind(episode):
    episode.begin([{"role": "user", "content": episode.problem}])
    await episode.generate()
"""
CODE = ["reward.name=code", "data.answer_key=null", "data.auto_format=false"]
TESTED, VACUOUS = sums(range(4), tests=[{"input": "", "output": "1"}]), sums(range(4, 8), tests="assert 1 + 1 == 2")
IMAGES = ["model.path=vision", "data.images=true", "data.chat_template=true", "data.max_prompt_tokens=128"]
UNSLOTH = {"auto_mapping": {"base_model_class": "Qwen3MoeForCausalLM", "unsloth_fixed": True}}


def make_image_inputs():
    make_vision_model(Path("vision"), "idefics3", splits=False)
    Path("0.png").write_bytes(png(0))
    write({"train.jsonl": jsonl(sums(image="0.png"))})


CHATS = ["model.path=chat", "data.chat_template=true", "data.max_prompt_tokens=128"]


def chats(**fields):
    said = {"role": "assistant", "content": "2", **fields}
    return jsonl({"messages": [{"role": "user", "content": f"{n}?"}, said]} for n in range(8))


def make_ending_model(name, end):
    tokenizer = tokenizer_for(TEMPLATES["qwen3"])
    sizes = {"vocab_size": len(tokenizer), "max_position_embeddings": 4096}
    make_model(Path(name), "llama", eos_token_id=tokenizer.convert_tokens_to_ids(end), **sizes)
    tokenizer.save_pretrained(name)


def make_chat_model():
    tokenizer = tokenizer_for(TEMPLATES["qwen2_5"])  # a token for each byte
    make_model(
        Path("chat"),
        "llama",
        vocab_size=len(tokenizer),
        eos_token_id=tokenizer.eos_token_id,
        max_position_embeddings=4096,
    )
    tokenizer.save_pretrained("chat")


def countdowns(numbers, beyond):
    return [{"question": f"{n};1={n + beyond}", "answer": f"{n}, 1 = {n + beyond}"} for n in numbers]


def make_unsloth_adapter():
    make_stacked_adapter(Path("tuned"), make_model(Path("base").absolute(), "qwen3_moe"), **UNSLOTH)


def name_layout():
    settings = json.loads(Path("tuned/adapter_config.json").read_text())
    write({"tuned/adapter_config.json": json.dumps(settings | {"lora_B_layout": "grouped_by_expert"})})


def make_old_run_and_edit_its_data():
    config = with_models(load_config("run.yaml"))
    with run_folder(config, "train", resume=False):
        write({"run/config.yaml": dump_config(config), "run/metrics.jsonl": '{"step": 0}\n'})
    record = json.loads(Path("run/inputs.json").read_text())
    old = {name: value for name, value in record.items() if name != "format_version" and "(source)" not in name}
    write({"run/inputs.json": json.dumps(old), "train.jsonl": jsonl(sums(range(7)))})
    os.utime("run/inputs.json", (0, 0))


CASES: dict[str, Case] = {
    # a model and its settings
    "unused setting": Case(
        Harmful.UNUSED_SETTING,
        "data.train_limit: no task inherits",
        ["data.train_limit=6", "tasks.a={data: {train: train.jsonl, train_limit: 8}}"],
        fix=["data.train_limit=null"],
    ),
    "mistyped task": Case(
        None,
        "tasks.smus is not a task, did you mean sums",
        ["tasks.smus.data.train=train.jsonl"],
        {"run.yaml": CONFIG + "tasks: {sums: {data: {train: train.jsonl}}}"},
        ["tasks.smus={data: {train: train.jsonl}}"],
    ),
    "adapter layout": Case(
        Harmful.ADAPTER_LAYOUT,
        'add "lora_B_layout": "grouped_by_expert"',
        ["model.path=tuned"],
        make=make_unsloth_adapter,
        follow=name_layout,
    ),
    "short reference": Case(
        Harmful.SHORT_REFERENCE,
        "model.reference=short: data.max_prompt_tokens + ",
        ["model.path=policy", "model.reference=short", "run.track_kl=true"],
        fix=["data.max_prompt_tokens=24"],
        make=lambda: (
            make_model(Path("policy"), "qwen2"),
            make_model(Path("short"), "qwen2", max_position_embeddings=32),
        ),
    ),
    "image setting": Case(
        Harmful.IMAGE_SETTING,
        "counts as true",
        [*IMAGES, "data.image_processor.do_image_splitting='no'"],
        fix=["data.image_processor.do_image_splitting=false"],
        make=make_image_inputs,
    ),
    # data
    "many copies": Case(
        Harmful.EVALUATION_OVERLAP,
        "3 of the 8 training problems of train.jsonl are copies of evaluation problems",
        ["data.eval=test.jsonl"],
        {"test.jsonl": jsonl(sums(range(5, 12)))},
        ["data.decontaminate=false"],
    ),
    "only copies": Case(None, "8 of the 8 training", ["data.eval=train.jsonl"], fix=["data.decontaminate=false"]),
    "long problems": Case(
        Harmful.PARTIAL_EVALUATION,
        "1 of the 3 prompts of the evaluation set test have over 32 tokens",
        ["data.eval=test.jsonl", "eval.max_prompt_tokens=32"],
        {"test.jsonl": jsonl(sums([20, 21, 10**36]))},
        ["eval.max_prompt_tokens=40"],
    ),
    "long prompts": Case(
        Harmful.DROPPED_PROMPTS,
        "2 of the 10 training prompts of train.jsonl have over 32 tokens",
        files={"train.jsonl": jsonl(sums([*range(8), 10**35, 10**36]))},
        fix=["data.max_prompt_tokens=40"],
    ),
    "missing split": Case(
        Harmful.WRONG_SPLIT,
        "other has no split test, only train",
        ["data.eval=other"],
        {"other/train.jsonl": jsonl(sums([20, 21]))},
        ["data.eval=other/train.jsonl"],
    ),
    "missing context": Case(
        Harmful.INCOMPLETE_PROMPTS,
        "8 of 8 prompts lack the column context",
        files={"train.jsonl": jsonl(sums(context="77"))},
        fix=["data.prompt_template={row.context};{problem}"],
    ),
    "unseen images": Case(
        Harmful.UNSEEN_MEDIA,
        "the model doesn't see the column image",
        [setting for setting in IMAGES if setting != "data.images=true"],
        fix=["data.images=true"],
        make=make_image_inputs,
    ),
    "unread key": Case(
        Harmful.UNREAD_KEYS,
        "a message's key 'masked'",
        CHATS,
        {"train.jsonl": chats(masked=True)},
        fixed_files={"train.jsonl": chats(weight=1)},
        command="sft",
        make=make_chat_model,
    ),
    "long demonstrations": Case(
        Harmful.DROPPED_DEMONSTRATIONS,
        "2 of 10 demonstrations would be dropped",
        files={"train.jsonl": jsonl(sums() + sums([8, 9], answer="1" * 9))},
        fix=["rollout.max_response_tokens=12"],
        command="sft",
    ),
    "unusable demonstrations": Case(
        Harmful.DROPPED_DEMONSTRATIONS,
        "2 are unusable",
        files={"train.jsonl": jsonl(sums() + sums([8, 9], answer=""))},
        fixed_files={"train.jsonl": jsonl(sums())},
        command="sft",
    ),
    "unwritten reasoning": Case(
        Harmful.LOST_REASONING,
        "put it into `content`",
        CHATS,
        {"train.jsonl": chats(reasoning_content="So")},
        fixed_files={"train.jsonl": chats(content="So 2")},
        command="sft",
        make=make_chat_model,
    ),
    "thinking off": Case(
        Harmful.LOST_REASONING,
        "a prompt that turns thinking off",
        [*CHATS, "data.chat_template_kwargs.enable_thinking=false", "rollout.max_response_tokens=32"],
        {"train.jsonl": chats(reasoning_content="So")},
        ["data.chat_template_kwargs.enable_thinking=true"],
        command="sft",
        make=lambda: make_ending_model("chat", "<|im_end|>"),
    ),
    "thinking off as a text": Case(
        Harmful.TEMPLATE_VARIABLE,
        "doesn't read that as false",
        [*CHATS, "data.chat_template_kwargs.enable_thinking=off", "rollout.max_response_tokens=32"],
        {"train.jsonl": chats(content="So 2")},
        ["data.chat_template_kwargs.enable_thinking=false"],
        command="sft",
        make=lambda: make_ending_model("chat", "<|im_end|>"),
    ),
    "truncated sampling": Case(
        Harmful.TRUNCATED_SAMPLING,
        "would be biased",
        ["rollout.top_p=0.9", "schedule.minibatch_prompts=2"],
        fix=["rollout.sampling_mask=true", "rollout.top_k=20"],
    ),
    "teacher's end": Case(
        Harmful.OTHER_END_TOKEN,
        "the policy ends its responses with </s>, but model.reference=chat with <|im_end|>",
        [*CHATS, "model.path=base", "model.reference=chat", "recipe=on_policy_distillation"],
        follow=lambda: Path("base/generation_config.json").write_text(Path("chat/generation_config.json").read_text()),
        make=lambda: (make_ending_model("base", "</s>"), make_ending_model("chat", "<|im_end|>")),
    ),
    "literal column": Case(
        Harmful.LITERAL_PLACEHOLDER,
        "the model reads {level} as it is",
        ["model.path=chat", "data.prompt_template={problem} {level}"],
        {"train.jsonl": jsonl(sums(level=3))},
        ["data.prompt_template={problem} {row.level}"],
        make=make_chat_model,
    ),
    "long schemas": Case(
        Harmful.OVERLONG_EPISODES,
        "with the tools' schemas, 2 of 8 prompts",
        [
            "model.path=chat",
            "environment.tools=[kit:add]",
            "data.max_prompt_tokens=1200",
            "data.answer_key=null",
            "reward.name=mistakes:brief",
        ],
        {
            "kit.py": 'def add(a: int):\n    """Add.\n\n    Args:\n        a: A term.\n    """\n',
            "train.jsonl": jsonl([{"question": "1" * length} for length in (1, 2, 3, 4, 5, 6, 1100, 1101)]),
        },
        ["data.max_prompt_tokens=2000"],
        make=make_chat_model,
    ),
    "lists": Case(
        Harmful.AMBIGUOUS_ANSWERS,
        "8 of 8 ground truths are lists",
        files={"train.jsonl": jsonl(sums(answer=["Mark Twain", "Samuel Clemens"]))},
        fix=["data.list_answer=any"],
    ),
    "decimal commas": Case(
        Harmful.AMBIGUOUS_ANSWERS,
        "reads 1,5 as a list",
        files={"train.jsonl": jsonl(sums(answer="12,25") + sums([9], answer="1,5"))},
        fixed_files={"train.jsonl": jsonl(sums(answer="12,25") + sums([9], answer="1.5"))},
    ),
    "unsolvable rows": Case(
        Harmful.UNMATCHABLE_ANSWERS,
        "no expression reaches the target",
        ["reward.name=countdown"],
        {"train.jsonl": jsonl(countdowns(range(6), 1) + countdowns(range(6, 8), 70))},
        fixed_files={"train.jsonl": jsonl(countdowns(range(8), 1))},
    ),
    # rewards and custom functions
    "global variable": Case(
        Harmful.GLOBAL_STATE,
        "changes the variable COEF",
        ["recipe=grpo", "recipe.token_objective=mistakes:scaled", "run.callbacks=[mistakes:set_global]"],
        fix=["run.callbacks=[mistakes:set_state]"],
    ),
    "parameter that gets another column": Case(
        Harmful.REWARD_ARGUMENT,
        "gets the ground truth as `banned`",
        ["reward.name=mistakes:avoids"],
        {"train.jsonl": jsonl(sums(banned="~"))},
        fixed_files={"mistakes.py": MISTAKES.replace("avoids(response,", "avoids(response, answer,")},
    ),
    "parameter of another name": Case(
        Harmful.REWARD_ARGUMENT,
        "gets the response as `question`",
        ["reward.name=mistakes:swapped"],
        fixed_files={"mistakes.py": MISTAKES.replace("swapped(question,", "swapped(prompt, response,")},
    ),
    "reward that fails on a source": Case(
        Harmful.FAILING_REWARD,
        "fails on train.jsonl:9",
        ["reward.name=mistakes:by_source"],
        {"train.jsonl": jsonl(sums(data_source="a") + sums([9], data_source="b"))},
        ["reward.name=mistakes:any_source"],
    ),
    "tests that an empty program passes": Case(
        Harmful.FAULTY_TESTS,
        "a program that does nothing passes",
        CODE,
        {"train.jsonl": jsonl(TESTED + VACUOUS)},
        fixed_files={"train.jsonl": jsonl(TESTED)},
        needs=("bwrap",),
    ),
    "parameters by position": Case(
        None,
        "confirm with `, /`",
        ["recipe=grpo", "recipe.advantage=mistakes:positional"],
        fix=["recipe.advantage=mistakes:confirmed"],
    ),
    "missing argument": Case(
        Harmful.MISSING_ARGUMENT,
        "can't get ref_logprobs",
        ["recipe=grpo", "recipe.token_objective=mistakes:with_reference"],
        fix=["run.track_kl=true"],
    ),
    "detached objective": Case(
        Harmful.NO_POLICY_GRADIENT,
        "trains only the entropy",
        ["recipe.token_objective=mistakes:detached"],
        fix=["recipe.token_objective=mistakes:attached"],
    ),
    "random objective": Case(
        Harmful.RANDOM_OBJECTIVE,
        "is not deterministic",
        ["recipe=grpo", "recipe.token_objective=mistakes:noisy"],
        fix=["recipe.token_objective=mistakes:seeded"],
    ),
    "filter without grades": Case(
        Harmful.UNGRADED_FILTER,
        "takes correct",
        ["recipe=grpo", "recipe.filter=mistakes:mixed", "reward.name=mistakes:brief", "reward.correct_at=null"],
        fix=["reward.correct_at=1"],
    ),
    "rejected solutions": Case(
        Harmful.REJECTED_SOLUTIONS,
        "rejects 4 of 4 responses",
        ["recipe=grpo", "recipe.group_hook=mistakes:unboxed"],
        fix=["recipe.group_hook=mistakes:scored"],
    ),
    # during a run
    "reward that expires": Case(
        Harmful.NO_VERDICTS,
        "no response of the last 5 steps got a verdict, mostly because of: PermissionError",
        ["run.steps=7", "reward.name=expiring:score", "reward.grade_truncated=true", "schedule.prompts_per_step=20"],
        files={"expiring.py": EXPIRING, "train.jsonl": jsonl(sums(range(20)))},
        fixed_files={"expiring.py": EXPIRING.replace(">= 1", ">= 99")},
        during_run=True,
    ),
    "nothing to learn": Case(
        Harmful.NO_UPDATES,
        "the last 10 steps made no update",
        ["run.steps=11", "rollout.max_response_tokens=2", "schedule.prompts_per_step=42"],
        {"train.jsonl": jsonl(sums(range(42)))},
        fix=["rollout.max_response_tokens=24", "schedule.samples_per_prompt=8", "data.train=arithmetic"],
        during_run=True,
    ),
    "reward that a score replaces": Case(
        Harmful.IGNORED_REWARD,
        "reward.name=mistakes:brief is ignored",
        ["recipe=grpo", "environment.name=mistakes:scoring", "reward.name=mistakes:brief"],
        fix=["reward.name=environment + mistakes:brief"],
    ),
    "default reward that is named": Case(
        Harmful.IGNORED_REWARD,
        "reward.name=math is ignored",
        ["environment.name=mistakes:unsure", "reward.name=math", "schedule.prompts_per_step=180"],
        {"train.jsonl": jsonl(sums(range(360)))},
        fix=["reward.name=environment + math", "reward.correct_term=environment"],
        during_run=True,
    ),
    "episode without its images": Case(
        Harmful.UNSEEN_EPISODE_IMAGES,
        "none of the row's images",
        [*IMAGES, "environment.name=mistakes:blind"],
        fix=["environment.name=mistakes:seeing"],
        during_run=True,
        make=make_image_inputs,
    ),
    "an old run's data, edited": Case(
        Harmful.EDITED_DATA,
        "train.jsonl is newer than run/inputs.json, and data.train/train.jsonl now gives 7 problems instead of 8",
        fixed_files={"train.jsonl": jsonl(sums())},
        make=make_old_run_and_edit_its_data,
        resumes=True,
    ),
}


def parameters():
    for name, case in CASES.items():
        marks = [pytest.mark.processes, pytest.mark.needs(*case.needs), *[pytest.mark.full] * case.during_run]
        yield pytest.param(case, id=name, marks=marks)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.mark.parametrize("case", [*parameters()])
def test_a_harmful_finding_ends_with_its_advice_or_when_it_is_accepted(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setitem(sys.modules, "mistakes", None)
    del sys.modules["mistakes"]
    write({"run.yaml": CONFIG, "train.jsonl": jsonl(sums()), "mistakes.py": MISTAKES} | case.files)
    case.make()

    def start(*overrides, resume=False):
        if case.during_run:
            launch("run.yaml", [*case.overrides, *overrides], resume=resume)
        else:
            check_run(
                with_models(load_config("run.yaml", [*case.overrides, *overrides])),
                case.command,
                resume or case.resumes,
            )

    with pytest.raises(UserError, match=re.escape(case.words)) as refusal:
        start()
    message = str(refusal.value)
    assert "\n" not in message and all(override.partition("=")[0] in message for override in case.fix)
    accepted = re.findall(r"'(run\.accept=\[.*\])'", message)
    assert accepted == ([f"run.accept=[{case.finding}]"] if case.finding else [])
    if case.finding:
        start(*accepted, resume=case.during_run)
    assert case.fix or case.fixed_files or case.follow
    if case.follow:
        case.follow()
    write(case.fixed_files)
    start(*case.fix, "run.dir=fixed")


@pytest.mark.parametrize("finding", Harmful)
def test_every_harmful_finding_has_a_case_and_a_row_in_the_manual(finding):
    assert finding in {case.finding for case in CASES.values()}
    assert f"\n| `{finding}` |" in PAGE.read_text()


def test_the_manual_lists_no_other_finding():
    section = PAGE.read_text().partition("## Harmful findings")[2].partition("\n#")[0]
    assert {*re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)} <= {*Harmful}


def test_an_accepted_finding_holds_only_during_its_command():
    first, second, *_ = Harmful

    @obeys_accept
    def command(config, finding):
        harmful(finding, "it is wrong; fix it")

    config = load_config("quickstart", [f"run.accept=[{first}]"])
    (warning,) = findings_of(lambda: command(config, first))
    assert warning.severity is Severity.HARMFUL
    with pytest.raises(HarmfulFinding, match=re.escape(f"run.accept=[{','.join(sorted([first, second]))}]")):
        command(config=config, finding=second)
    with pytest.raises(HarmfulFinding):
        harmful(first, "it is wrong; fix it")
    with accepting([second]), pytest.raises(HarmfulFinding):
        command(config, second)


def test_no_message_spells_out_its_own_class():
    package = Path(megarl.__file__).parent
    spelled = [
        f"{file.relative_to(package)}:{node.lineno}"
        for file in package.rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if file != package / "runtime/messages/log.py"
        and isinstance(node, ast.Constant)
        and isinstance(node.value, str)
        if re.match(r"(megarl: )?(warning|(reward )?alarm): ", node.value)
    ]
    assert not spelled
