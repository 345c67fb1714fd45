"""Find the program in a response, and the code that the problem has given it."""

from __future__ import annotations

import ast
import re
import textwrap
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass

from megarl.rewards.code.source import DEFINITIONS, FUNCTIONS, names_in, parsed
from megarl.rewards.reasoning import after_reasoning

BLOCK = re.compile(r"^([ \t]*)```+[ \t]*+([\w+#-]*+)[^\n`]*+\n(.*?)^[ \t]*```", re.DOTALL | re.MULTILINE)
_UNCLOSED = re.compile(r"^[ \t]*```+[^\n`]*\n(.*?)(?:```|</answer>|\Z)", re.DOTALL | re.MULTILINE)
PYTHON = ("python", "python3", "py")
MOST_BLOCKS = 32  # a response may repeat itself up to its token limit
DEFINED = re.compile(r"^[ \t]*(?:async def|def|class) +(\w+)", re.MULTILINE)  # in invalid code too
SIGNATURE = re.compile(r"^([ \t]*)(?:async )?def ", re.MULTILINE)
CODE = re.compile(r"^(?:async def|def|class|import|from) ", re.MULTILINE)
READS = re.compile(r"^[^#\n]*(?:\binput\b *[(=]|\bstdin\b|\b(?:open|read)\(0|\bfileinput\b)", re.MULTILINE)
WRITES = re.compile(r"(?:print|write\w{0,40}+) *+\(")
FAKES_INPUT = re.compile(r"""^[^#\n]*(?:stdin *= *[\w.]*StringIO|patch\(|\binput *= *["'\[])""", re.MULTILINE)


@dataclass(frozen=True)
class Starter:
    """What a problem says about its program."""

    wanted: frozenset[str] = frozenset()  # the names that the program is to define; none for a script
    preamble: str = ""  # the prompt's imports and helpers, which run before the program
    stub: str = ""  # the prompt's unfinished function, which a response may continue


def starter_of(texts: Iterable[str], needs: Set[str], entry: Set[str]) -> Starter:
    """Read those of a row's texts that are code. The tests use the names `needs`; `entry` are surely the task."""
    kept: list[ast.stmt] = []
    fenced: set[ast.stmt] = set()
    stub, wanted = "", set(entry)
    for text in filter(CODE.search, dict.fromkeys(texts)):
        for code in [text, *(block for block in _blocks(text) if entry & _defined(block))]:
            code = code.rstrip()
            if not (tree := parsed(code) or parsed(f"{code}\n{_indent_after(code)}pass")) or not tree.body:
                continue
            last = tree.body[-1]
            if isinstance(last, DEFINITIONS) and _is_stub(last.body[-1] if isinstance(last, ast.ClassDef) else last):
                first = min(node.lineno for node in (last, *last.decorator_list))
                stub = stub or "\n".join(code.split("\n")[first - 1 :])
                wanted |= set() if entry else {last.name}
            wanted |= {node.name for node in tree.body if isinstance(node, FUNCTIONS) and _is_stub(node)} & needs
            kept += [node for node in tree.body if _is_given(node)]
            fenced.update(tree.body if code != text.rstrip() else ())
            break
    given = names_in("\n".join(map(ast.unparse, kept)))[0]
    wanted = wanted | (needs - given) or set(needs)  # if the prompt has it all, the task is to rewrite that
    preamble, missing = [], set(wanted)
    for node in kept:
        bound, used = names_in(code := ast.unparse(node))
        if isinstance(node, DEFINITIONS):  # only these parts are evaluated at once
            used = names_in("\n".join(map(ast.unparse, [*node.decorator_list, *getattr(node, "bases", ())])))[1]
        if bound & wanted or used & missing:
            missing |= bound
        elif node in fenced or not isinstance(node, (*DEFINITIONS, ast.Import, ast.ImportFrom)):  # maybe an example
            ignore = ast.ExceptHandler(ast.Name("Exception"), None, [ast.Pass()])
            preamble.append(ast.unparse(ast.Try([node], [ignore], [], [])))
        else:
            preamble.append(code)
    return Starter(frozenset(wanted), "\n".join(preamble), stub)


def program_in(response: str, starter: Starter | None = None) -> str:
    """Return the solution among the code blocks after the reasoning, else all of that text."""
    starter = starter or Starter()
    answer = after_reasoning(response)
    blocks = _blocks(_with_last_fence(answer)) or [answer]
    blocks = [one for place, one in enumerate(blocks) if not _is_quoted(one, blocks[:place], starter)]
    place = _place_of_solution(blocks, starter)
    solution, earlier, later = _completed(blocks[place], starter), blocks[:place], blocks[place + 1 :]
    program = _with_parts(solution, earlier, later, starter)
    if later and not starter.wanted and not WRITES.search(_reached(program)):  # the script's driver may follow
        for driver in reversed(later):
            reached = _reached(f"{program}\n{driver}")
            if READS.search(reached) and WRITES.search(reached) and not FAKES_INPUT.search(driver):
                return _with_parts(f"{program}\n{driver}", earlier, later, starter)
    return program


def _is_quoted(block: str, earlier: list[str], starter: Starter) -> bool:
    """Whether the block is an excerpt of an earlier one, other than a whole solution without its trailing checks."""
    for whole in earlier:
        before, found, after = _bare(whole).partition(_bare(block))
        if found and (before or after) and parsed(whole):
            is_whole = not before and (starter.wanted & _defined(block) or WRITES.search(block)) and parsed(block)
            return not (is_whole and all(line.startswith(("print", "assert")) for line in after.splitlines()))
    return False


def _bare(code: str) -> str:
    """Return the lines without indentation, comments and ellipses, each between two line breaks."""
    lines = (re.split(r"(?:^|\s)#", line)[0].strip() for line in code.splitlines())
    return "\n".join(["", *(line for line in lines if line.strip(".")), ""])


def _reached(script: str) -> str:
    """Return a script without its imports, and without the definitions that nothing leads to."""
    body = tree.body if (tree := parsed(script)) else []
    left = {node.name: node for node in body if isinstance(node, DEFINITIONS)}
    texts = [_text_of([one for one in body if not isinstance(one, (*DEFINITIONS, ast.Import, ast.ImportFrom))], script)]
    for text in texts:
        texts += [_text_of([left.pop(word)], script) for word in re.findall(r"\w+", text) if word in left]
    return "\n".join(texts)


def _with_parts(program: str, earlier: list[str], later: list[str], starter: Starter) -> str:
    """A solution may come in parts. Later blocks are mostly examples, so they give only the statements it lacks."""
    program = _with_earlier(program, earlier, starter)
    trees = {block: tree for block in reversed(later) if (tree := parsed(block))}
    texts = {node: _text_of([node], block) for block, tree in trees.items() for node in filter(_is_given, tree.body)}
    names = {node: names_in(text) for node, text in texts.items()}
    for _ in range(min(len(texts), MOST_BLOCKS)):
        bound, missing = names_in(program)
        missing -= names_in(starter.preamble)[0]
        for node, (gives, uses) in names.items():
            is_helper = gives & missing and (isinstance(node, DEFINITIONS) or not uses & bound)
            if is_helper and parsed(joined := f"{texts[node]}\n{program}"):
                program = _with_earlier(joined, earlier, starter)
                break
        else:
            break
    return program


def _with_earlier(program: str, earlier: list[str], starter: Starter) -> str:
    for block in reversed(earlier):
        bound, used = names_in(program)
        missing = used | (starter.wanted - bound - _defined(program))
        if missing & names_in(block)[0] and (tree := parsed(block)):
            parts = [node for node in tree.body if isinstance(node, (*DEFINITIONS, ast.Import, ast.ImportFrom))]
            is_part = all(map(_is_given, tree.body))  # else a draft or an example, whose variables aren't meant
            joined = f"{block if is_part else _text_of(parts, block)}\n{program}"
            program = joined if parsed(joined) else program
    return program


def _text_of(nodes: Sequence[ast.stmt], code: str) -> str:
    lines = re.split(r"\r\n?|\n", code)
    starts = [min(one.lineno for one in (node, *getattr(node, "decorator_list", ()))) for node in nodes]
    return "\n".join(
        line for start, node in zip(starts, nodes, strict=True) for line in lines[start - 1 : node.end_lineno]
    )


def _with_last_fence(answer: str) -> str:
    """Close a last block whose fence is missing, or ends its last line. After other blocks it has to be a program."""
    text = _with_fences_apart(answer)
    closed_until = max((block.end() for block in BLOCK.finditer(text)), default=0)
    block = _UNCLOSED.search(text, closed_until)
    if not block or not block[1].strip() or closed_until and not parsed(textwrap.dedent(block[1])):
        return answer
    if parsed(answer):  # a bare program, with a fence in a string
        return answer
    return f"{text[: block.end(1)]}\n```"


def _with_fences_apart(text: str) -> str:
    return re.sub(r"(?<=\S)[ \t]*(?=```(?:python3?|py)[ \t]*\n)", "\n", text)


def _blocks(text: str) -> list[str]:
    """Return the Python blocks, else those without a language."""
    blocks = BLOCK.findall(_with_fences_apart(text))
    for languages in (PYTHON, ("",)):
        if found := [re.sub(f"(?m)^{indent}", "", code) for indent, name, code in blocks if name.lower() in languages]:
            return found[-MOST_BLOCKS:]
    return []


def _place_of_solution(blocks: list[str], starter: Starter) -> int:
    """The last block that defines what the tests use, or that reads the input; else the last that is no example."""
    places = range(len(blocks) - 1, -1, -1)
    for place in places if len(blocks) > 1 else ():
        block = blocks[place]
        if (
            starter.wanted & _defined(block)
            if starter.wanted
            else READS.search(block) and not FAKES_INPUT.search(block)
        ):
            return place
    for place in places[:-1]:
        known = starter.wanted.union(*map(_defined, blocks[:place]))
        is_example = not DEFINED.search(blocks[place]) and names_in(blocks[place])[1] & known
        if not is_example and not blocks[place].lstrip().startswith(">>>"):
            return place
    return 0


def _completed(code: str, starter: Starter) -> str:
    """Return a whole program, with the prompt's signature if the code is only a function's body."""
    whole = next((one for one in (code.strip(), textwrap.dedent(code)) if parsed(one)), None)
    is_indented = code.lstrip("\r\n")[:1].isspace()
    if whole is not None and (not is_indented or starter.wanted & _defined(whole)):
        return whole
    if starter.stub:
        indent = _indent_after(starter.stub)
        for body in (code, textwrap.indent(textwrap.dedent(code), indent), indent + code.lstrip()):
            if parsed(joined := f"{starter.stub}\n{body}"):
                return joined
    return whole or code.strip()


def _defined(code: str) -> set[str]:
    return {*DEFINED.findall(code), *re.findall(r"(?m)^(\w+) *= *(?:lambda\b|[\w.]+\s*$)", code)}


def _indent_after(code: str) -> str:
    """Return the indentation of the last function's body."""
    own, last = ["", *SIGNATURE.findall(code)][-1], code.rpartition("\n")[2]
    indent = last[: len(last) - len(last.lstrip())]
    return indent if len(indent) > len(own) and not last.endswith(":") else own + ("\t" if "\t" in own else "    ")


def _is_stub(node: ast.stmt) -> bool:
    return isinstance(node, FUNCTIONS) and all(
        isinstance(one, (ast.Pass, ast.Import, ast.ImportFrom))
        or (isinstance(one, ast.Expr) and isinstance(one.value, ast.Constant))
        for one in node.body
    )


def _is_given(node: ast.stmt) -> bool:
    if isinstance(node, ast.ImportFrom):
        return node.module != "__future__"
    if isinstance(node, (ast.Assign, ast.AnnAssign)):
        return not any(getattr(one, "id", getattr(one, "attr", "")) in ("input", "stdin") for one in ast.walk(node))
    return isinstance(node, (*DEFINITIONS, ast.Import, ast.Try))
