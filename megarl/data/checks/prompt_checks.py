"""Check on real rows, before a run starts, that templates and tokenizer keep the problems intact in the prompts."""

import json
import re
from array import array
from collections.abc import Callable, Sequence
from dataclasses import replace
from heapq import nlargest
from itertools import compress
from typing import Any, Literal
from unicodedata import normalize

from megarl.config import DataConfig
from megarl.data.chat.conversations import Turn
from megarl.data.chat.templates import CLOCK, LOST_TOOLS, QUESTION, chat_of, check_written, shape_of, with_variables
from megarl.data.chat.token_counts import is_overlong
from megarl.data.chat.turn_frame import check_opens_turn, closing_tokens, special_ids
from megarl.data.checks.unanswered_calls import check_results
from megarl.data.checks.unread_keys import check_keys
from megarl.data.checks.unusable import MOST_SHARE
from megarl.data.checks.variables import check_variables
from megarl.data.problems import Problem, Problems
from megarl.data.prompts import encode_prompts, prompt_texts
from megarl.data.sft.targets import targets_for
from megarl.rewards.reasoning import after_reasoning
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful
from megarl.types import IMAGE_MARK, UserError

SPREAD = 32  # rows spread over the set
LONGEST = 8  # longest rows, which show what is cut off
CHARACTERS = 512  # at most so many rows with a character that no earlier row has
SHAPES = 512  # at most so many rows with roles, tool calls or tools in an order that no earlier row has
BAD_SHARE = 0.25  # if the tokenizer changes at least this share of the checked rows, the check fails
REPEATED = 64  # prompts that are encoded again, to see whether they differ
GONE = "…"  # replaces a message that was found
SHOWN = 24  # characters to show around the first difference
RESTORE = (
    "its files, or tokenizer_class in tokenizer_config.json, are not those that the model was trained with "
    "(PreTrainedTokenizerFast takes tokenizer.json as it is)"
)


def check_prompts(
    data: DataConfig, problems: Sequence[Problem], tokenizer: Any, vocabulary: int, with_responses: bool = False
) -> list[str]:
    """Check the prompts of a data set; return warnings. Raises UserError, naming the row and what to set.

    Control tokens are searched in all rows, the other checks use a sample of them. `vocabulary` is the size of the
    embedding. `with_responses` checks the responses of sft too.
    """
    limit = data.max_prompt_tokens

    def is_skipped(row: Problem) -> bool:  # a text has no prompt
        return row.form == "text" or is_overlong(row.text, limit) or is_overlong(row.answer, limit)

    rows = sample_rows(problems, is_skipped)
    losses = []
    if with_responses:
        targets = targets_for(data, tokenizer)
        rows = [*compress(rows, targets.fits(rows, None))]  # Demonstrations drops and lists the rejected ones
        if targets.rejected and not rows:
            raise UserError(f"{targets.rejected[0].row}: {targets.rejected[0].reason}")
        losses = [f"{first}: {loss}" for loss, (_, first) in targets.losses.items()]
    texts = prompt_texts(data, rows, tokenizer) if rows else []
    rows = [row for row, text in zip(rows, texts, strict=True) if not is_overlong(text, limit)]
    if not rows:  # too long to be tokenised; load_prompts drops and counts such rows
        return []
    if data.images:  # the rest checks the texts around them
        encode_prompts(data, rows, tokenizer)
        data, rows = data.model_copy(update={"images": False}), [*map(_without_images, rows)]
    texts, prompts = prompt_texts(data, rows, tokenizer), encode_prompts(data, rows, tokenizer)
    ignored_switches = []
    has_messages = not isinstance(problems, Problems) or any(
        "messages" in of for of in problems.further_digests.values()
    )
    if data.chat_template:
        ignored_switches = _check_switches(data, tokenizer)
        check_variables(data, problems if has_messages else (), tokenizer)
        check_opens_turn(data, tokenizer, [QUESTION], rows[0].id)
    repeats = 1 + REPEATED // len(rows)
    same_text = texts * repeats == prompt_texts(data, rows * repeats, tokenizer)
    if not same_text or prompts * repeats != encode_prompts(data, rows * repeats, tokenizer):
        what, fix = ("tokenizer", "dropout in tokenizer.json") if same_text else ("chat template", "random part")
        raise UserError(
            f"this model's {what} is not deterministic, so a resumed run would have different prompts; remove the {fix}"
        )
    without_tools: list[str] = []
    changes: dict[str, bool] = {}  # the tokenizer's change to a row -> whether it remains under NFKC
    for row, text, ids in zip(rows, texts, prompts, strict=True):
        _check_row(data, row, text, ids, tokenizer, vocabulary)
        chat = chat_of(data, row.text, row.turns, row.fields)
        of_row = with_variables(data, row.template_kwargs)
        if data.chat_template and not check_written(of_row, tokenizer, chat, row.id, row.tools):
            without_tools.append(f"{row.id}: {LOST_TOOLS}")
        elif row.tools and not data.chat_template:
            without_tools.append("the column `tools` is not in the prompts; it needs data.chat_template=true")
        if change := _change(data, row, text, _read(tokenizer, ids), "NFC"):
            changes[change] = bool(_change(data, row, text, _read(tokenizer, ids), "NFKC"))
    told = [f"{next(iter(changes))} ({len(changes)} of {len(rows)} rows looked at)"] if changes else []
    if sum(changes.values()) >= BAD_SHARE * len(rows):
        raise UserError(f"{told[0]}; {RESTORE}")
    if has_messages:
        told += check_keys(problems, str(tokenizer.chat_template) if data.chat_template else "", with_responses)
        told += check_results(problems)
    if with_responses:
        check_responses(rows, tokenizer)
        told += losses
    first: dict[tuple[int, ...], Problem] = {}
    for row, ids in zip(rows, prompts, strict=True):
        same = first.setdefault(tuple(ids), row)
        if _asked(same) != _asked(row) and "{problem}" in data.prompt_template:
            raise UserError(f"{same.id} and {row.id} are different problems, but become the same prompt")
    if len(without_tools) > MOST_SHARE * len(rows):
        harmful(Harmful.INCOMPLETE_PROMPTS, without_tools[0], "data.chat_template")
        without_tools.clear()
    return ignored_switches + told + without_tools[:1] + _warnings(data, problems, texts[0], prompts[0], tokenizer)


def check_responses(rows: Sequence[Problem], tokenizer: Any) -> None:
    """Check that the tokenizer keeps the responses of sft, which are the answers, intact. Raises UserError if not."""
    for row in rows:
        said = _read(tokenizer, tokenizer(row.answer, add_special_tokens=False)["input_ids"])
        if normalize("NFKC", row.answer).strip() not in normalize("NFKC", said):
            raise UserError(
                f"{row.id}: this model's tokenizer changes the response: {_difference(row.answer, said)}; {RESTORE}"
            )


def sample_rows(problems: Sequence[Problem], skip: Callable[[Problem], bool] = lambda row: False) -> list[Problem]:
    """Return rows spread over the set, the longest, and those with a character or a shape that no earlier row has."""
    count = len(problems)
    chosen = {i * (count - 1) // (SPREAD - 1) for i in range(SPREAD)}
    characters: set[str] = set()
    shapes: dict[tuple[Any, ...], int] = {}
    found, lengths = 0, array("q")
    for i, problem in enumerate(problems):
        lengths.append(-1 if skip(problem) else len(problem.text))
        if lengths[i] < 0:
            continue
        if found < CHARACTERS and not characters.issuperset(problem.text):
            characters.update(problem.text)
            chosen.add(i)
            found += 1
        if len(shapes) < SHAPES and (problem.turns or problem.reply or problem.tools):
            shapes.setdefault(shape_of([*problem.turns, *problem.reply], problem.tools), i)
    chosen |= {*nlargest(LONGEST, range(count), key=lengths.__getitem__), *shapes.values()}
    return [problems[i] for i in sorted(chosen) if lengths[i] >= 0]


def _without_images(row: Problem) -> Problem:
    turns = tuple(turn | {"content": turn["content"].replace(IMAGE_MARK, GONE)} for turn in row.turns)
    return replace(row, text=row.text.replace(IMAGE_MARK, GONE), turns=turns, images=())


def _asked(row: Problem) -> str:
    """Return what tells a problem from others: earlier assistant turns may differ in what templates drop."""
    text = "\n".join(turn["content"] for turn in row.turns if turn["role"] != "assistant") or row.text
    return normalize("NFKC", text).strip()


def _expected(turn: Turn, text: str) -> str:
    """Return the part of a message that its prompt's `text` must have.

    Templates drop earlier reasoning and the text beside a tool call by design, and some write tool results as JSON.
    """
    content: str = turn["content"].strip()
    if turn["role"] == "assistant":
        return "" if turn.get("tool_calls") else after_reasoning(content).strip()
    escaped = json.dumps(content, ensure_ascii=False)[1:-1]
    return escaped if turn["role"] in ("tool", "ipython") and escaped in text else content


def _check_switches(data: DataConfig, tokenizer: Any) -> list[str]:
    """Raise UserError for a value that the chat template doesn't read.

    enable_thinking=false only gets a warning: shipped configs set it, and are also used with models that never think.
    """
    warnings = []
    for name, value in data.chat_template_kwargs.items():
        known = re.search(rf"\b{re.escape(name)}\b", str(tokenizer.chat_template))
        if name == "enable_thinking" and value is False and not known:
            warnings.append(
                "data.chat_template_kwargs.enable_thinking=false has no effect, as this model's chat template has no "
                "such variable; if the model thinks, leave room for that in rollout.max_response_tokens"
            )
        elif name == "add_generation_prompt" or not known:
            raise UserError(
                f"data.chat_template_kwargs.{name}: this model's chat template has no such variable; remove it"
            )
    return warnings


def _check_row(data: DataConfig, row: Problem, text: str, ids: list[int], tokenizer: Any, vocabulary: int) -> None:
    """Check that a prompt's text has all messages (white space around them may go) and that its tokens add nothing."""
    turns, left = chat_of(data, row.text, row.turns, row.fields), text
    contents = [_expected(turn, text) for turn in turns]
    for i in sorted(range(len(turns)), key=lambda i: -len(contents[i])):  # a short message may be part of a longer one
        if contents[i] not in left:
            of, instead = f"message {i + 1} (role {turns[i]['role']})", "change it, or use another template"
            if turns[i]["role"] == "system":
                of, instead = "the system message", "put it into data.prompt_template"
            elif [turn["role"] for turn in turns] in (["user"], ["system", "user"]):
                of, instead = "the problem", "use data.chat_template=false"
            lost = _difference(contents[i], left)
            raise UserError(f"{row.id}: this model's chat template changes or drops {of}: {lost}; {instead}")
        left = left.replace(contents[i], GONE, 1)
    if not ids:
        raise UserError(f"{row.id} has no tokens; this model's tokenizer drops all of its text")
    if max(ids) >= vocabulary:
        raise UserError(
            f"{row.id} has token {max(ids)} ({tokenizer.convert_ids_to_tokens(max(ids))!r}), but the model has "
            f"{vocabulary} embeddings; take the tokenizer that it was trained with"
        )
    last, said = normalize("NFC", contents[-1]) or GONE, normalize("NFC", _read(tokenizer, ids))
    behind, expected = ("".join(each.rpartition(last)[2].split()) for each in (said, normalize("NFC", text)))
    is_ended = ids[-1] == tokenizer.eos_token_id and not text.rstrip().endswith(tokenizer.eos_token)
    if is_ended or last in said and behind != expected:
        raise UserError(
            f"{row.id}: this model's tokenizer ends the prompt with {behind[-40:]!r} instead of {expected[-40:]!r}; "
            "set add_eos_token=false in tokenizer_config.json, or change the post_processor in tokenizer.json"
        )
    if (twice := [tokenizer.bos_token_id] * 2) == ids[:2]:
        where = "the chat template" if data.chat_template else "data.prompt_template"
        if not data.chat_template and tokenizer("1")["input_ids"][:2] == twice:
            where = "the post_processor in tokenizer.json"
        raise UserError(f"{row.id}: the prompt begins with {tokenizer.bos_token!r} twice; take it out of {where}")


def _change(data: DataConfig, row: Problem, text: str, decoded: str, form: Literal["NFC", "NFKC"]) -> str | None:
    """Describe the first message that the text of the tokens lacks, both normalised to `form`; None if it has all."""
    said = normalize(form, decoded)
    for turn in chat_of(data, row.text, row.turns, row.fields):
        if (content := normalize(form, _expected(turn, text)).strip()) not in said:
            return f"{row.id}: this model's tokenizer changes the prompt: {_difference(content, said)}"
    return None


def _warnings(data: DataConfig, problems: Sequence[Problem], text: str, ids: list[int], tokenizer: Any) -> list[str]:
    """Warn of what is right for some models, but a mistake with others. `text` and `ids` belong to one prompt."""
    found = []
    bos, plain = tokenizer.bos_token, tokenizer("1")["input_ids"][:1]
    if data.chat_template and plain == [tokenizer.bos_token_id] and ids[:1] != plain:
        found.append(
            f"prompts don't begin with {bos!r}: the tokenizer would add it, but the chat template doesn't write it"
        )
    ends = {tokenizer.eos_token_id, tokenizer.pad_token_id, *closing_tokens(data, tokenizer)}
    if ids[-1] in ends:
        found.append(
            f"prompts end with {tokenizer.convert_ids_to_tokens(ids[-1])!r}, as a finished turn does; take it out of "
            + ("the chat template's end" if data.chat_template else "data.prompt_template")
        )
    control = {tokenizer.eos_token, tokenizer.pad_token, bos} - {None}
    control |= {token for i in special_ids(tokenizer) if (token := tokenizer.convert_ids_to_tokens(i)) in text}
    pattern = re.compile("|".join(map(re.escape, sorted(control, key=len, reverse=True))) or r"(?!)")
    marked = [(row.id, match[0]) for row in problems if (match := pattern.search(row.text))]
    if marked:
        row_id, token = marked[0]
        found.append(f"{len(marked)} problems contain control tokens of this model, e.g. {row_id} {token!r}")
    if problems[0].turns and tokenizer.chat_template and not data.chat_template:
        found.append("the prompts are messages, but the model gets plain text; a chat model needs chat_template=true")
    if data.chat_template and re.search(r"\bstrftime_now\b", str(tokenizer.chat_template)):
        found.append(
            f"the chat template writes the date: it is {CLOCK:%d %b %Y} in every prompt, regardless of the actual date"
        )
    return found


def _read(tokenizer: Any, ids: list[int]) -> str:
    return tokenizer.decode(ids, skip_special_tokens=False, clean_up_tokenization_spaces=False)


def _difference(content: str, text: str) -> str:
    """Show the first difference between `content` and the part of it that is in `text`."""
    low, high = 0, len(content)  # content[:low] is in the text
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if content[:middle] in text else (low, middle - 1)
    start = max(low - SHOWN // 2, 0)
    place = text.find(content[:low]) + start
    return f"{text[place : place + SHOWN]!r} for {content[start : start + SHOWN]!r}"
