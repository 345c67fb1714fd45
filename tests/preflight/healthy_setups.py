"""Healthy setups, shaped like the examples and data sets of other trainers. The rows and the rewards are our own."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Setup:
    row: Callable  # of a number from 0
    prompt: Callable  # of a row: its messages, or the text of the user's only one
    settings: str = ""  # overrides, one on a line or separated by " | "
    file: str = "train.jsonl"  # a CSV file is pandas' copy of a Parquet file; saved: by save_to_disk
    code: str = ""  # of mine.py
    command: str = "train"
    model: str = "chat"  # or base, which has no chat template
    rendering: Callable = lambda row: {}  # further arguments of apply_chat_template
    trained: range = range(12)  # the numbers of the rows that are trained on
    held_out: range = field(default=range(0))  # those that are written to test.jsonl


def user(text):
    return {"role": "user", "content": text}


def system(text):
    return {"role": "system", "content": text}


def said(text):
    return {"role": "assistant", "content": text}


def crates(n):
    return f"A depot has {n + 3} crates with {n + 5} jars each. How many jars does it have?"


def jars(n):
    return (n + 3) * (n + 5)


def worked(n):
    return f"There are {n + 3} * {n + 5} = <<{n + 3}*{n + 5}={jars(n)}>>{jars(n)} jars.\n#### {jars(n)}"


def column(name):
    return lambda row: row[name]


def lettered(question, options):
    listed = "\n".join(f"{letter}. {option}" for letter, option in zip("ABCDE", options, strict=False))
    return f"{question}\n\n{listed}\n\nPut the letter of the right option in \\boxed{{}}."


def verl_row(n, source="depot/jars", truth=None, prompt=None, **extra):
    return {
        "data_source": source,
        "prompt": prompt or [user(f"{crates(n)} Think first, and end with the number.")],
        "ability": "math",
        "reward_model": {"style": "rule", "ground_truth": str(jars(n)) if truth is None else truth},
        "extra_info": {"split": "train", "index": n, "answer": worked(n), "question": crates(n), **extra},
    }


BIRDS = ["heron", "finch", "crane", "swift"]
THINK = "Reason in <think></think>, then answer in <answer></answer>."
VERL = "data.prompt_key=prompt | data.answer_key=reward_model.ground_truth"
OWN = "reward.name=mine:score"
NO_ANSWER = f"data.prompt_key=prompt | data.answer_key=null | {OWN}"
LOOKUP = {
    "type": "function",
    "function": {
        "name": "stock",
        "description": "Count an item.",
        "parameters": {"type": "object", "properties": {"item": {"type": "string"}}, "required": ["item"]},
    },
}
CALL = {"type": "function", "function": {"name": "stock", "arguments": {"item": "jar"}}}
EQUALS = "def score(response, answer):\n    return float(response.strip() == answer)"
BY_LENGTH = "def score(completions, **kwargs):\n    return [-abs(20 - len(text)) for text in completions]"
VERL_SCORE = """
def score(data_source, solution_str, ground_truth, extra_info=None):
    return float(str(ground_truth) in solution_str)
"""
FIVE_REWARDS = """
def _text(completion): return completion[0]["content"]
def right(prompts, completions, answer, **kwargs): return [2.0 * (a in _text(c)) for c, a in zip(completions, answer)]
def digits(completions, **kwargs): return [0.5 * _text(c).isdigit() for c in completions]
def strict(completions, **kwargs): return [0.5 * _text(c).startswith("<think>") for c in completions]
def soft(completions, **kwargs): return [0.5 * ("<answer>" in _text(c)) for c in completions]
def tags(completions, **kwargs): return [0.125 * _text(c).count("<") for c in completions]
"""

TRL = {
    "summaries by length": Setup(
        lambda n: {"prompt": f"POST: My {n + 2} cats ignore me.\n\nTL;DR:", "completion": " Cats."},
        column("prompt"),
        NO_ANSWER,
        code=BY_LENGTH,
        model="base",
    ),
    "prompts as messages, with a solution": Setup(
        lambda n: {"prompt": [user(crates(n))], "solution": f"${jars(n)}$"},
        column("prompt"),
        "data.prompt_key=prompt | data.answer_key=solution",
        "train.parquet",
    ),
    "boxed solutions beside whole chats": Setup(
        lambda n: {
            "problem": crates(n),
            "solution": f"Multiply: $\\boxed{{{jars(n)}}}$",
            "messages": [user(crates(n)), said(f"\\boxed{{{jars(n)}}}")],
        },
        lambda row: [system(THINK), user(row["problem"])],
        f"data.prompt_key=problem | data.answer_key=solution | data.system_prompt={THINK} | reward.name=math + format"
        " | data.answer_pattern=boxed.([0-9]+)",
    ),
    "three equal rewards": Setup(
        lambda n: {"prompt": [user(crates(n))], "answer": str(jars(n))},
        column("prompt"),
        "data.prompt_key=prompt | reward.name=mine:right + mine:digits + mine:soft",
        code=FIVE_REWARDS,
    ),
    "rewards that abstain on other tasks": Setup(
        lambda n: {"prompt": crates(n) if n % 2 else f"Write a poem of {n + 2} lines.", "task": ["poem", "sum"][n % 2]},
        column("prompt"),
        "data.prompt_key=prompt | data.answer_key=null | reward.name=mine:sums + mine:poems",
        code="""
def sums(completions, task, **kwargs): return [len(c) % 2 if t == "sum" else None for c, t in zip(completions, task)]
def poems(completions, task, **kwargs): return [len(c) / 99 if t == "poem" else None for c, t in zip(completions, task)]
""",
    ),
    "a reward that raises without a box": Setup(
        lambda n: {"question": crates(n), "answer": jars(n)},
        column("question"),
        OWN,
        code='def score(response, answer):\n    return float(response.split("boxed{")[1].split("}")[0] == answer)',
    ),
    "a reward that parses JSON": Setup(
        lambda n: {"question": f"Give the city of parcel {n} as JSON.", "answer": "Graz"},
        column("question"),
        OWN,
        code='import json\ndef score(response, answer):\n    return float(json.loads(response)["city"] == answer)',
    ),
    "countdown from columns": Setup(
        lambda n: {"nums": [n + 1, n + 4, 7], "target": 2 * n + 12},
        lambda row: f"Make {row['target']} from {row['nums']}.",
        f"data.answer_key=target | data.prompt_template=Make {{row.target}} from {{row.nums}}. | {OWN}",
        "train.parquet",
        "def score(completions, target, nums, **kwargs):\n    return [0.0 for _ in completions]",
    ),
    "thinking off": Setup(
        lambda n: {"prompt": [user(crates(n))], "answer": jars(n)},
        column("prompt"),
        "data.prompt_key=prompt | data.chat_template_kwargs.enable_thinking=false",
        rendering=lambda row: {"enable_thinking": False},
    ),
    "thinking by row": Setup(
        lambda n: {"question": crates(n), "answer": jars(n), "chat_template_kwargs": {"enable_thinking": n % 2 == 0}},
        column("question"),
        rendering=column("chat_template_kwargs"),
    ),
    "a slice of a saved set": Setup(
        lambda n: {"question": crates(n), "answer": jars(n)},
        column("question"),
        "data.train_split=train[:75%] | data.eval=saved | data.eval_split=train[75%:]",
        "saved",
        trained=range(9),
    ),
    "preferences as prompts": Setup(
        lambda n: {"prompt": [user(f"Name {n + 2} rivers.")], "chosen": [said("Inn.")], "rejected": [said("No.")]},
        column("prompt"),
        NO_ANSWER,
        code=BY_LENGTH,
    ),
    "a context that only the reward reads": Setup(
        lambda n: {"question": crates(n), "answer": jars(n), "context": f"Audit note {n}: count every jar."},
        column("question"),
        "reward.name=math + 0.1 * mine:score",
        code="def score(completions, context, **kwargs):\n    return [0.0 for _ in completions]",
    ),
    "sft on messages": Setup(
        lambda n: {"source": "own", "messages": [user(crates(n)), said(str(jars(n)))], "num_turns": 2},
        lambda row: row["messages"][:-1],
        command="sft",
    ),
    "sft on prompts and completions": Setup(
        lambda n: {"prompt": f"Jar {n} holds", "completion": " plums."}, column("prompt"), command="sft", model="base"
    ),
    "sft with tools": Setup(
        lambda n: {
            "messages": [user(f"Jars in depot {n}?"), {"role": "assistant", "content": "", "tool_calls": [CALL]}],
            "tools": [LOOKUP],
        },
        lambda row: row["messages"][:1],
        command="sft",
        rendering=lambda row: {"tools": row["tools"]},
    ),
}

VERL_SETUPS = {
    "word problems": Setup(verl_row, column("prompt"), VERL, "train.parquet"),
    "word problems through pandas": Setup(
        lambda n: verl_row(n, prompt=[system("Be brief."), user(crates(n))]), column("prompt"), VERL, "train.csv"
    ),
    "a held-out file": Setup(verl_row, column("prompt"), f"{VERL} | data.eval=test.jsonl", held_out=range(20, 26)),
    "repeated problems": Setup(lambda n: verl_row(n % 3), column("prompt"), f"{VERL} | reward.lenient=true"),
    "a function by data source": Setup(
        lambda n: verl_row(n, source=["depot/jars", "depot/crates"][n % 2]),
        column("prompt"),
        f"{VERL} | {OWN}",
        "train.parquet",
        VERL_SCORE,
    ),
    "search with lists of targets": Setup(
        lambda n: verl_row(n, truth={"target": [f"Dock {n}", f"dock no. {n}"]}),
        column("prompt"),
        f"{VERL} | {OWN}",
        "train.parquet",
        VERL_SCORE,
    ),
    "countdown with a mapping": Setup(
        lambda n: verl_row(n, truth={"numbers": [n, 2], "target": n + 2}) | {"nums": [n, 2], "target": n + 2},
        column("prompt"),
        f"{VERL} | {OWN}",
        "train.parquet",
        VERL_SCORE,
    ),
    "arguments of tools in extra_info": Setup(
        lambda n: (
            verl_row(n, need_tools_kwargs=True, tools_kwargs={"check": {"create_kwargs": {"truth": n}}})
            | {"agent_name": "tool_agent"}
        ),
        column("prompt"),
        VERL,
        "train.parquet",
    ),
    "letters with options in the prompt": Setup(
        lambda n: verl_row(n, truth="ABCD"[n % 4], prompt=[user(f"Bird {n}?\nA. heron\nB. finch\nC. crane\nD. swift")]),
        column("prompt"),
        VERL,
    ),
    "fractions and roots": Setup(
        lambda n: verl_row(
            n, truth=f"\\frac{{\\sqrt{{{n + 2}}}}}{{3}}", prompt=[user(f"Is $x \\neq {n}$? Find $\\theta$.")]
        ),
        column("prompt"),
        VERL,
    ),
    "thousands beside lists": Setup(
        lambda n: verl_row(n, truth=f"{n + 1},000" if n % 2 else "1,2"), column("prompt"), VERL
    ),
    "tests as JSON text": Setup(
        lambda n: verl_row(n, truth=json.dumps({"inputs": [f"{n}\n"], "outputs": [f"{n + 1}\n"]})),
        column("prompt"),
        f"{VERL} | {OWN}",
        code=VERL_SCORE,
    ),
    "a function that returns details": Setup(
        verl_row,
        column("prompt"),
        f"{VERL} | {OWN}",
        code="def score(solution_str, ground_truth, **kwargs):\n    return {'score': -1.0, 'acc': False}",
    ),
    "sft from nested columns": Setup(
        verl_row,
        lambda row: row["extra_info"]["question"],
        "data.prompt_key=extra_info.question | data.answer_key=extra_info.answer | data.columns=[prompt]",
        "train.parquet",
        command="sft",
    ),
}

SLIME = {
    "messages and labels": Setup(
        lambda n: {"prompt": [user(crates(n))], "label": str(jars(n))},
        column("prompt"),
        "data.prompt_key=prompt | data.answer_key=label",
    ),
    "metadata as JSON text": Setup(
        lambda n: {"prompt": crates(n), "label": jars(n), "metadata": json.dumps({"rm_type": "math", "id": n})},
        column("prompt"),
        "data.prompt_key=prompt | data.answer_key=label",
    ),
    "a slice of a file": Setup(
        lambda n: {"prompt": crates(n), "label": jars(n)},
        column("prompt"),
        "data.prompt_key=prompt | data.answer_key=label | data.train_split=train[2:-1]",
        trained=range(2, 11),
    ),
    "a system message and worked answers": Setup(
        lambda n: {"messages": [system("Box it."), user(crates(n))], "label": worked(n)},
        column("messages"),
        "data.prompt_key=messages | data.answer_key=label | data.answer_pattern=#### (.*)",
        "train.parquet",
    ),
    "constraints in metadata": Setup(
        lambda n: {"prompt": f"Describe dock {n} without commas.", "metadata": {"ids": ["no_comma"], "kwargs": [{}]}},
        column("prompt"),
        NO_ANSWER,
        code="def score(response, metadata):\n    return float(',' not in response)",
    ),
    "options in metadata and in the prompt": Setup(
        lambda n: {
            "prompt": f"Bird {n}?\n(A) heron\n(B) finch\n(C) crane\n(D) swift",
            "label": "ABCD"[n % 4],
            "metadata": {"choices": BIRDS},
        },
        column("prompt"),
        "data.prompt_key=prompt | data.answer_key=label",
    ),
    "tools in a column": Setup(
        lambda n: {"prompt": [user(f"Jars in depot {n}?")], "label": n, "tools": [LOOKUP]},
        column("prompt"),
        "data.prompt_key=prompt | data.answer_key=label",
        rendering=lambda row: {"tools": row["tools"]},
    ),
    "prompts that have their markers": Setup(
        lambda n: {"prompt": f"User: {crates(n)}\nAssistant: <think>", "label": jars(n)},
        column("prompt"),
        "data.prompt_key=prompt | data.answer_key=label",
        model="base",
    ),
    "equations on lines": Setup(
        lambda n: {"question": f"Solve for x.\neq1: x + y = {2 * n + 4}\neq2: x - y = 2", "answer": n + 3},
        column("question"),
    ),
    "sft with masked turns": Setup(
        lambda n: {"messages": [user("Hi."), said("Yo.") | {"step_loss_mask": 0}, user(crates(n)), said(str(jars(n)))]},
        lambda row: [{"role": turn["role"], "content": turn["content"]} for turn in row["messages"][:-1]],
        command="sft",
    ),
}

UNSLOTH = {
    "five rewards": Setup(
        lambda n: {"question": crates(n), "answer": str(jars(n)), "prompt": [system(THINK), user(crates(n))]},
        column("prompt"),
        "data.prompt_key=prompt | reward.name=mine:right + mine:digits + mine:strict + mine:soft + mine:tags"
        " | schedule.prompts_per_step=1",
        code=FIVE_REWARDS,
    ),
    "one prompt for every row": Setup(
        lambda n: {"prompt": [user("Write a strategy for the tile game.")], "answer": 0, "reasoning_effort": "low"},
        column("prompt"),
        f"data.prompt_key=prompt | {OWN}",
        code=BY_LENGTH,
    ),
    "a prompt beside its source's": Setup(
        lambda n: {"prompt": crates(n), "solution": str(jars(n)), "source_prompt": [user(f"Solve. {crates(n)}")]},
        lambda row: [system(THINK), user(row["prompt"])],
        f"data.prompt_key=prompt | data.answer_key=solution | data.system_prompt={THINK}",
    ),
    "alpaca": Setup(
        lambda n: {"instruction": f"Double number {n}.", "input": "Use words." * (n % 2), "output": "Done."},
        lambda row: f"{row['instruction']}\n{row['input']}".strip(),
        command="sft",
    ),
    "alpaca with its own template": Setup(
        lambda n: {"instruction": f"Double number {n}.", "input": "Use words.", "output": "Done."},
        lambda row: f"### Task: {row['instruction']} ### Input: {row['input']} ### Reply:",
        "data.answer_key=output | data.prompt_template=### Task: {row.instruction} ### Input: {row.input} ### Reply:",
        command="sft",
        model="base",
    ),
    "sharegpt with scores": Setup(
        lambda n: {
            "conversations": [{"from": "human", "value": crates(n)}, {"from": "gpt", "value": str(jars(n))}],
            "source": "own",
            "score": 4.5,
        },
        lambda row: row["conversations"][0]["value"],
        command="sft",
    ),
    "sharegpt through pandas": Setup(
        lambda n: {
            "conversations": [{"from": "human", "value": f"It's jar {n}?"}, {"from": "gpt", "value": 'Yes, "it".'}]
        },
        lambda row: row["conversations"][0]["value"],
        file="train.csv",
        command="sft",
    ),
    "spreadsheet formulas as responses": Setup(
        lambda n: {"question": f"Add up rows 2 to {n + 3} of column B.", "answer": f"=SUM(B2:B{n + 3})"},
        column("question"),
        file="train.csv",
        command="sft",
    ),
    "a word list": Setup(
        lambda n: {"question": ["total", "sum", "average", *BIRDS][n % 7], "answer": f"Wort {'abcdefghijkl'[n]}"},
        lambda row: f"In German: {row['question']}",
        "data.prompt_template=In German: {problem}",
        command="sft",
    ),
    "translations with notes on their messages": Setup(
        lambda n: {
            "messages": [user(f"Translate jar {n}."), said(f"Glas {n}") | {"target_language": "de", "grade": 5}]
        },
        lambda row: row["messages"][:1],
        command="sft",
    ),
    "columns of a table in a template": Setup(
        lambda n: {"Age": 20 + n, "Fare": 7.25, "Survived": n % 2},
        lambda row: f"Aged {row['Age']}, paid {row['Fare']}. Survived?",
        "data.answer_key=Survived | data.prompt_template=Aged {row.Age}, paid {row.Fare}. Survived?",
        "train.csv",
        command="sft",
    ),
    "titles of videos": Setup(
        lambda n: {"question": crates(n), "answer": jars(n), "video": f"Lesson {n}", "audio": False}, column("question")
    ),
}

TINKER = {
    "a suffix": Setup(
        lambda n: {
            "problem": crates(n),
            "solution": f"So \\boxed{{{jars(n)}}}.",
            "level": "Level 1",
            "type": "Algebra",
        },
        lambda row: f"{row['problem']} Put the result in \\boxed{{}}.",
        "data.prompt_key=problem | data.answer_key=solution | data.answer_pattern=boxed.([0-9]+)"
        " | data.prompt_template={problem} Put the result in \\boxed{}.",
    ),
    "an example in the history": Setup(
        lambda n: {"question": [user("Legs of 2 birds?"), said("4"), user(crates(n))], "answer": jars(n)},
        column("question"),
    ),
    "operands in columns": Setup(
        lambda n: {"a": n + 1, "b": n + 2, "answer": 2 * n + 3},
        lambda row: f"What is {row['a']} + {row['b']}? Reduce any \\frac{{a}}{{b}}.",
        "data.prompt_template=What is {row.a} + {row.b}? Reduce any \\frac{a}{b}.",
    ),
    "several worked solutions": Setup(
        lambda n: {"question": crates(n), "final_answer": jars(n), "difficulty": 2.5, "r1_solution_1": worked(n)},
        column("question"),
        "data.answer_key=final_answer",
    ),
    "a topic as the context": Setup(
        lambda n: {"question": crates(n), "answer": jars(n), "context": ["algebra", "counting"][n % 2]},
        column("question"),
    ),
    "a game with one prompt": Setup(
        lambda n: {"question": "Guess my number.", "seed": n},
        column("question"),
        "data.answer_key=null | environment.name=mine:play | data.eval=test.jsonl",
        code="async def play(episode):\n    return float(str(episode.row['seed']) in await episode.generate())",
        held_out=range(20, 24),
    ),
    "questions about one lease": Setup(
        lambda n: {
            "question": "The tenant pays 800 on the first of each month, keeps no pets, repairs the boiler and may "
            f"sublet with written consent. Does the lease mention {[*'abcdefghijklmnop'][n]}-clauses?",
            "answer": "no",
        },
        column("question"),
        f"{OWN} | data.eval=test.jsonl",
        code=EQUALS,
        held_out=range(12, 16),
    ),
    "a context for the teacher": Setup(
        lambda n: {"context": f"Room {n} has {7 * n} chairs.", "question": f"Chairs in room {n}?", "answer": 7 * n},
        column("question"),
        "recipe=opsd | recipe.teacher_prompt={row.context} {problem}",
    ),
    "distillation on prompts alone": Setup(
        lambda n: {"question": f"Explain rule {n}."},
        column("question"),
        "recipe=on_policy_distillation | model.reference=chat | data.answer_key=null",
    ),
    "a list of options": Setup(
        lambda n: {"question": f"Which is bird {n}?", "choices": BIRDS, "answer": n % 4, "subject": "birds"},
        lambda row: lettered(row["question"], BIRDS),
    ),
    "options about spreadsheets": Setup(
        lambda n: {"question": f"What does ={n}/0 show?", "choices": ["0", "#DIV/0!", "#REF!"], "answer": "B"},
        lambda row: lettered(row["question"], row["choices"]),
    ),
    "names of files as answers": Setup(
        lambda n: {"question": f"Rename scan_{n}.png to a JPEG.", "answer": f"scan_{n}.jpg", "file": f"scan_{n}.png"},
        column("question"),
        OWN,
        code=EQUALS,
    ),
    "sft with a prompt beside the messages": Setup(
        lambda n: {"prompt": crates(n), "prompt_id": f"{n:x}", "messages": [user(crates(n)), said(str(jars(n)))]},
        lambda row: row["messages"][:1],
        command="sft",
    ),
}

OTHER = {
    "text to SQL": Setup(
        lambda n: {
            "question": f"Who is over {n + 20}?",
            "context": "CREATE TABLE staff (age INT)",
            "answer": "SELECT 1",
        },
        lambda row: f"{row['context']} -- {row['question']}",
        f"data.prompt_template={{row.context}} -- {{problem}} | {OWN}",
        code=EQUALS,
    ),
    "sentiment labels": Setup(
        lambda n: {"text": f"Film {n} was dull.", "label": n % 2, "idx": n},
        lambda row: f"{row['text']} Answer 0 or 1.",
        "data.prompt_key=text | data.answer_key=label | data.prompt_template={problem} Answer 0 or 1.",
        "train.csv",
    ),
    "yes or no about a passage": Setup(
        lambda n: {"question": f"is dock {n} open", "passage": f"Dock {n} closed in May.", "answer": n % 2 == 0},
        lambda row: f"{row['passage']} So, {row['question']}?",
        "data.prompt_template={row.passage} So, {problem}?",
        "train.parquet",
    ),
    "options with labels": Setup(
        lambda n: {
            "id": f"q{n}",
            "question": f"Bird {n}?",
            "choices": {"text": BIRDS, "label": [*"ABCD"]},
            "answerKey": "C",
        },
        lambda row: lettered(row["question"], BIRDS),
        "data.answer_key=answerKey",
        "train.parquet",
    ),
    "options through pandas": Setup(
        lambda n: {"question": f"Bird {n}?", "options": BIRDS, "answer": "ABCD"[n % 4]},
        lambda row: lettered(row["question"], BIRDS),
        file="train.csv",
    ),
    "grades as answers": Setup(
        lambda n: {"question": f"Grade this essay from A to F: word {n}.", "answer": "ABCDF"[n % 5]}, column("question")
    ),
    "a format with braces": Setup(
        lambda n: {"question": crates(n), "answer": jars(n), "reasoning": worked(n)},
        lambda row: [system('Reply as {"reasoning": "...", "answer": 1}.'), user(row["question"])],
        f'data.system_prompt=Reply as {{"reasoning": "...", "answer": 1}}. | {OWN}',
        code=EQUALS,
    ),
    "a system column": Setup(
        lambda n: {"system": f"You run depot {n}.", "question": crates(n), "answer": jars(n)},
        lambda row: [system(row["system"]), user(row["question"])],
    ),
    "a question that is JSON": Setup(
        lambda n: {"question": json.dumps({"role": "cook", "age": 20 + n}), "answer": 20 + n},
        lambda row: f"How old is {row['question']}?",
        "data.prompt_template=How old is {problem}?",
    ),
    "intervals and tuples": Setup(
        lambda n: {"question": f"Solve |x| < {n + 1}.", "answer": [f"({-n - 1}, {n + 1})", f"[0, {n + 1}]"][n % 2]},
        column("question"),
    ),
    "negative numbers and percentages": Setup(
        lambda n: {"question": f"What is change {n}?", "answer": [f"-{n}.5", f"{n}%", f"${n},200.50"][n % 3]},
        column("question"),
        file="train.csv",
    ),
    "Chinese problems": Setup(
        lambda n: {"question": f"仓库有{n + 3}箱，每箱{n + 5}罐，共几罐？", "answer": jars(n)},
        column("question"),
        "data.eval=test.jsonl",
        held_out=range(12, 16),
    ),
    "a picture's address as provenance": Setup(
        lambda n: {"question": crates(n), "answer": jars(n), "source_url": f"https://example.invalid/page_{n}.png"},
        column("question"),
    ),
    "a container image for each row": Setup(
        lambda n: {"question": f"Fix bug {n}.", "image": f"registry.invalid/tasks/bug-{n}:latest", "patch": "diff"},
        column("question"),
        f"data.answer_key=null | {OWN}",
        code=BY_LENGTH,
    ),
    "an asynchronous reward": Setup(
        lambda n: {"prompt": crates(n), "ground_truth": jars(n)},
        column("prompt"),
        f"data.prompt_key=prompt | data.answer_key=ground_truth | {OWN}",
        code="async def score(prompts, completions, ground_truth, **kwargs):\n    return [0.0] * len(completions)",
    ),
    "a reward that converts to a number": Setup(
        lambda n: {"question": crates(n), "answer": jars(n)},
        column("question"),
        "reward.name=mine:near + mine:short",
        code="""
def near(response, answer): return -abs(float(response.split("Result:")[1]) - float(answer))
def short(response, answer): return -len(response) / 99
""",
    ),
    "sft with reasoning and logs of the API": Setup(
        lambda n: {
            "messages": [
                user(crates(n)),
                said(str(jars(n))) | {"reasoning_content": "Multiply.", "refusal": None, "finish_reason": "stop"},
            ],
            "usage": {"prompt_tokens": 20},
        },
        lambda row: row["messages"][:1],
        command="sft",
    ),
    "sft with an empty context": Setup(
        lambda n: {"instruction": f"Name {n + 2} birds.", "context": "", "response": "Heron.", "category": "open_qa"},
        column("instruction"),
        "data.prompt_key=instruction | data.answer_key=response",
        command="sft",
    ),
    "sft with validation from a slice": Setup(
        lambda n: {"prompt": [user(crates(n))], "completion": [said(str(jars(n)))]},
        column("prompt"),
        "data.train_split=train[:-2] | data.validation=train.parquet | data.eval_split=train[-2:]",
        "train.parquet",
        command="sft",
        trained=range(10),
    ),
    "sft on code with tabs": Setup(
        lambda n: {"prompt": f"Finish:\ndef part_{n}(x):\n\tfrac = x % 1\n\ttext = ''", "completion": "\treturn frac"},
        column("prompt"),
        command="sft",
    ),
}

PUBLIC_LAYOUTS = {
    "traces beside a verified answer": Setup(
        lambda n: {
            "problem": crates(n),
            "solution": worked(n),
            "answer": str(jars(n)),
            "question_type": "math-word-problem",
            "generations": [f"<think>Hm.</think> {jars(n)}"] * 2,
            "correctness_math_verify": [True, False],
            "messages": [user(crates(n)), said(str(jars(n)))],
        },
        column("problem"),
        "data.prompt_key=problem",
        "train.parquet",
    ),
    "an input that is the question": Setup(
        lambda n: {"input": crates(n), "code": f"print({jars(n)})", "target": float(jars(n))},
        column("input"),
        "data.prompt_key=input | data.answer_key=target",
    ),
    "a body and a question": Setup(
        lambda n: {
            "ID": f"d-{n}",
            "Body": f"A shelf has {n + 4} jars.",
            "Question": "How many lids?",
            "Answer": n + 4,
        },
        lambda row: f"{row['Body']} {row['Question']}",
        "data.prompt_key=Question | data.answer_key=Answer | data.prompt_template={row.Body} {problem}",
        "train.csv",
    ),
    "options with a letter and an index": Setup(
        lambda n: {"question": f"Bird {n}?", "options": BIRDS, "answer": "ABCD"[n % 4], "answer_index": n % 4},
        lambda row: lettered(row["question"], BIRDS),
        file="train.parquet",
    ),
    "chemical symbols as answers": Setup(
        lambda n: {
            "question": f"Which element has atomic number {[5, 6, 9, 1][n % 4]}? ({n})",
            "answer": "BCFH"[n % 4],
        },
        column("question"),
        OWN,
        code=EQUALS,
    ),
    "knights and knaves": Setup(
        lambda n: {
            "quiz": f"On island {n}, Ida says that Bo lies. Who is a knight?",
            "names": ["Ida", "Bo"],
            "solution": [True, False],
            "solution_text": "Ida is a knight.",
        },
        column("quiz"),
        f"data.prompt_key=quiz | data.answer_key=solution | {OWN}",
        "train.parquet",
        "def score(completions, solution, names, **kwargs):\n    return [0.0] * len(completions)",
    ),
    "a grid with line breaks and tabs": Setup(
        lambda n: {"question": f"Sum the last column.\nname\ttimes\ttheta\nA\t{n}\t2\nB\t3\t{n}", "answer": n + 2},
        column("question"),
    ),
    "Windows paths in a question": Setup(
        lambda n: {"question": f"How deep is C:\\temp\\new\\frac_{n}\\boxed.txt?", "answer": 4}, column("question")
    ),
    "aliases for a reward of one's own": Setup(
        lambda n: {"question": f"Who built dock {n}?", "golden_answers": ["Ida Berg", "Berg"], "id": f"train_{n}"},
        column("question"),
        f"data.answer_key=golden_answers | {OWN}",
        code="def score(response, answer):\n    return float(any(alias in response for alias in answer))",
    ),
    "rubrics without an answer": Setup(
        lambda n: {
            "prompt": [user("My knee hurts."), said("Since when?"), user(f"For {n + 2} days.")],
            "rubrics": [{"criterion": "Advises rest.", "points": 5}],
        },
        column("prompt"),
        NO_ANSWER,
        code="def score(completions, rubrics, **kwargs):\n    return [0.0] * len(completions)",
    ),
    "a tool's result ends the prompt": Setup(
        lambda n: {
            "prompt": [
                user(f"Double the jars of depot {n}."),
                {"role": "assistant", "content": "", "tool_calls": [CALL]},
                {"role": "tool", "content": str(n)},
            ],
            "tools": [LOOKUP],
            "answer": 2 * n,
        },
        column("prompt"),
        "data.prompt_key=prompt",
        rendering=lambda row: {"tools": row["tools"]},
    ),
    "a reward that looks up the parsed response": Setup(
        lambda n: {"question": f"Is review {n} kind or rude?", "answer": "kind"},
        column("question"),
        OWN,
        code="""
import re
def score(response, answer):
    return {"kind": 1.0, "rude": 0.0}[re.findall(r"<label>(.*)</label>", response)[-1]]
""",
    ),
    "a reward that asserts a format": Setup(
        verl_row,
        column("prompt"),
        f"{VERL} | {OWN}",
        code="def score(solution_str, ground_truth, **kwargs):\n    assert 'FINAL:' in solution_str\n    return 1.0",
    ),
    "held-out problems that differ in a sign": Setup(
        lambda n: {"question": f"Compute ${n % 12 + 5} {'+-'[n // 12]} 0$.", "answer": n % 12 + 5},
        column("question"),
        "data.eval=test.jsonl",
        held_out=range(12, 18),
    ),
    "one question about many passages": Setup(
        lambda n: {"passage": f"Dock {'abcdefghijklmnop'[n]} has two cranes.", "question": "How many?", "answer": 2},
        lambda row: f"{row['passage']} {row['question']}",
        "data.prompt_template={row.passage} {problem} | data.eval=test.jsonl",
        held_out=range(12, 16),
    ),
    "times and ratios": Setup(
        lambda n: {"question": f"When does ferry {n} leave?", "answer": [f"{n + 1}:30", f"{n + 1}/7", "1e3"][n % 3]},
        column("question"),
        file="train.csv",
    ),
    "sft with a system column and a response": Setup(
        lambda n: {"id": f"t.{n}", "system_prompt": "Be exact.", "question": crates(n), "response": worked(n)},
        lambda row: [system(row["system_prompt"]), user(row["question"])],
        "data.answer_key=response | data.system_prompt={row.system_prompt}",
        "train.parquet",
        command="sft",
    ),
    "sft on a query beside its original": Setup(
        lambda n: {"query": crates(n), "response": worked(n), "type": "rephrased", "original_question": f"Jars {n}?"},
        column("query"),
        "data.prompt_key=query | data.answer_key=response",
        command="sft",
    ),
    "sft on summaries of articles": Setup(
        lambda n: {"article": f"Dock {n} reopened on Monday.", "highlights": "A dock is open.", "id": f"{n:040x}"},
        lambda row: f"Summarise: {row['article']}",
        "data.answer_key=highlights | data.prompt_template=Summarise: {row.article}",
        "saved",
        command="sft",
    ),
    "sft on chats with moderation labels": Setup(
        lambda n: {
            "conversation": [
                user(crates(n)) | {"language": "English", "toxic": False, "redacted": False},
                said(str(jars(n))) | {"language": "English", "toxic": False, "turn_identifier": n},
            ],
            "model": "own",
        },
        lambda row: row["conversation"][:1],
        "data.prompt_key=conversation | data.answer_key=conversation",
        "train.parquet",
        command="sft",
    ),
}

FAMILIES = {
    "TRL": TRL,
    "verl": VERL_SETUPS,
    "slime": SLIME,
    "Unsloth": UNSLOTH,
    "Tinker": TINKER,
    "other": OTHER,
    "public layout": PUBLIC_LAYOUTS,
}
SETUPS = {f"{family}: {name}": setup for family, setups in FAMILIES.items() for name, setup in setups.items()}
