"""The values of a launch script's words, from tree-sitter's syntax tree. What only a shell can know gets a doubt."""

import glob
import operator
import os
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Any

from tree_sitter import Node

from megarl.commands.migration.shell_syntax import as_arithmetic, line_of, text_of
from megarl.runtime.messages.secret_parts import is_key_variable
from megarl.types import UserError

MAX_NODES, MAX_CHARACTERS = 100_000, 100_000  # that are evaluated, and in a value: a short script can double either
LITERALS = ("word", "number", "extglob_pattern", "regex", "test_operator", "variable_name")
EXPANSIONS = ("simple_expansion", "expansion")
BEYOND_FNMATCH = re.compile(r"\\|\[\^|\[:|[?*+@!]\(")  # escapes, and classes and groups that only bash has
BRACE_LIST = re.compile(r"\{[^{}:]*,[^{}:]*}")  # with a colon, it is one of Hydra's mappings
SET_BY_BASH = re.compile(
    r"BASH(_\w+|PID|OPTS)?|S?RANDOM|SECONDS|EPOCH\w+|LINENO|E?UID|GROUPS|PPID|HOSTTYPE|MACHTYPE|OSTYPE|HOSTNAME|"
    r"FUNCNAME|PIPESTATUS|SHELLOPTS|OPTIND|IFS"
)
INTEGER = re.compile(r"-?(?:0|[1-9]\d{,17})")
OPERATORS: dict[str, Callable[[int, int], Any]] = {
    **{"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.floordiv, "%": operator.mod},
    **{"==": operator.eq, "!=": operator.ne, "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge},
}


@dataclass(frozen=True)
class Word:
    text: str  # without the shell's quotes
    line: int
    doubt: str = ""  # why it may have another text, or may be absent


def joined(parts: Iterable[Word], line: int, separator: str = "") -> Word:
    parts = list(parts)
    return Word(separator.join(part.text for part in parts), line, next((p.doubt for p in parts if p.doubt), ""))


def _unquoted_text(node: Node) -> str:
    return "".join(text_of(part) for part in node.children if part.type == "word")


class Variables:
    """The script's variables, each as an array, over those of megarl's own environment."""

    def __init__(self, file: str, is_batch_job: bool = False) -> None:
        self._is_batch_job = is_batch_job
        self.file, self.assigned = file, dict[str, list[Word]]()
        self.doubt_of_others = ""  # once the script may have set variables out of sight
        self.doubt = ""  # why the present statement may not run
        self._nodes = 0

    def count(self, node: Node) -> None:
        self._nodes += 1
        if self._nodes > MAX_NODES:
            raise UserError(f"{self.file}, line {line_of(node)}: the script is too long; give --from its overrides")

    def get(self, name: str, line: int) -> list[Word]:
        if name in self.assigned:
            return self.assigned[name]
        if name.isdecimal() and INTEGER.fullmatch(name) and name != "0":  # an argument
            return self.assigned.get("@", [])[int(name) - 1 : int(name)]
        if self.doubt_of_others and name.isidentifier():
            return [Word(f"${name}", line, self.doubt_of_others)]
        if SET_BY_BASH.fullmatch(name) or self._is_batch_job and name.startswith("SLURM_") and name not in os.environ:
            return [Word(f"${name}", line, f"${name} is known only once the script runs")]
        if name in os.environ and is_key_variable(name, os.environ[name]):
            return [Word(f"${name}", line, f"${name} is a secret, which megarl doesn't write to a config")]
        return [Word(os.environ[name], line)] if name in os.environ else []

    def splits(self, text: str) -> bool:
        """Return whether the script's own IFS may split an expansion otherwise than at its blanks."""
        if "IFS" not in self.assigned:
            return False
        separators = joined(self.assigned["IFS"], 0).text
        is_of_blanks = bool(re.fullmatch(r"\$'(\\[nt]| )*'", separators))  # as in IFS=$'\n\t'
        is_known = is_of_blanks or not joined(self.assigned["IFS"], 0).doubt
        return not is_known or len(text.split()) > 1 or not is_of_blanks and bool({*separators} & {*text})

    def arguments(self, node: Node) -> list[Word]:
        """Return the words that a node gives a command or an array."""
        inner = node.named_children[0] if node.type == "string" and node.named_child_count == 1 else node
        if inner.type in EXPANSIONS and (found := re.fullmatch(r"\$\{?(\w+|[@*])(\[[@*]])?}?", text_of(inner))):
            words = self.get(found[1], line_of(node))
            if inner is node and any(self.splits(word.text) for word in words):
                return [replace(word, doubt=word.doubt or self.unknown(node).doubt) for word in words]
            if not words or found[2] or found[1] in "@*":
                return words
        if text_of(inner).startswith("${@:") and not self.get("@", line_of(node)):
            return []
        word = self.word(node)
        if node.type == "concatenation" and BRACE_LIST.search(_unquoted_text(node)):
            return [replace(word, doubt=self.unknown(node).doubt)]
        if any(part.type in EXPANSIONS for part in (node.children if node.type == "concatenation" else [node])):
            if self.splits(word.text):
                return [replace(word, doubt=word.doubt or self.unknown(node).doubt)]
            return [replace(word, text=text) for text in word.text.split()] or [word] * bool(word.doubt)
        return [word]

    def word(self, node: Node, is_operand: bool = False) -> Word:
        """Return a node's text. A variable that isn't set is a doubt, except in the operand of a condition."""
        self.count(node)
        text, line = text_of(node), line_of(node)
        if node.type in LITERALS or not node.is_named:
            return Word(re.sub(r"\\(.)", r"\1", text), line)
        if node.type == "raw_string":
            return Word(text[1:-1], line)
        if node.type in ("concatenation", "string", "command_name"):
            word = joined(self._parts(node, is_operand), line)
            if len(word.text) > MAX_CHARACTERS:
                raise UserError(f"{self.file}, line {line}: a value has over {MAX_CHARACTERS:,} characters; shorten it")
            return word
        if node.type in EXPANSIONS:
            return self._expansion(node, is_operand)
        if node.type == "arithmetic_expansion" and node.named_child_count == 1:
            return self.number(node.named_children[0])
        return self.unknown(node)

    def pattern(self, node: Node) -> Word:
        """Return a pattern of `case`, for fnmatch. What is quoted matches only itself."""
        if node.type == "concatenation":
            return joined(map(self.pattern, node.children), line_of(node))
        word = self.word(node)
        if node.type in ("string", "raw_string"):
            return replace(word, text=glob.escape(word.text))
        return self.unknown(node) if BEYOND_FNMATCH.search(text_of(node) + word.text) else word

    def unknown(self, node: Node) -> Word:
        return Word(text_of(node), line_of(node), f"only a shell can evaluate line {line_of(node)}")

    def number(self, node: Node) -> Word:
        """Return the value of an arithmetic expression on whole numbers that aren't negative."""
        parts, line = node.children, line_of(node)
        if node.type == "parenthesized_expression":
            return self.number(parts[1])
        if node.type == "binary_expression" and (operation := OPERATORS.get(parts[1].type)):
            left, right = self.number(parts[0]), self.number(parts[2])
            if doubt := left.doubt or right.doubt:
                return Word(text_of(node), line, doubt)
            is_undefined = right.text == "0" and parts[1].type in "/%"
            word = Word("" if is_undefined else str(int(operation(int(left.text), int(right.text)))), line)
        else:
            word = self._value(text_of(node), node) if node.type == "variable_name" else self.word(node)
        return word if word.doubt or INTEGER.fullmatch(word.text) and word.text[0] != "-" else self.unknown(node)

    def _parts(self, node: Node, is_operand: bool) -> Iterable[Word]:
        if node.type != "string":
            yield from (self.word(part, is_operand) for part in node.children)
            return
        source, at = node.text or b"", 1
        for part in [*(one for one in node.named_children if one.type != "string_content"), None]:
            between = source[at : part.start_byte - node.start_byte if part else -1].decode()
            yield Word(re.sub(r'\\(?:\n|([$`"\\]))', r"\1", between), line_of(node))
            if part:
                blanks = len(text_of(part)) - len(text_of(part).lstrip())  # tree-sitter gives them to the expansion
                yield from (Word(text_of(part)[:blanks], line_of(node)), self.word(part, is_operand))
                at = part.end_byte - node.start_byte

    def _value(self, name: str, node: Node) -> Word:
        missing = Word(f"${name}", line_of(node), f"the script doesn't set ${name}, which you can export")
        return next(iter(self.get(name, line_of(node))), missing)

    def _expansion(self, node: Node, is_operand: bool) -> Word:
        parts, line = [part for part in node.children[1:] if part.type != "}"], line_of(node)
        if not parts or parts[0].type != "variable_name":
            return self.unknown(node)
        name, modifier = text_of(parts[0]), parts[1].type if parts[1:] else ""
        value, is_set = self._value(name, node), bool(self.get(name, line))
        if not modifier or modifier in ("?", ":?"):
            return value if is_set or not is_operand else Word("", line)
        if modifier.removeprefix(":") not in ("-", "=", "+"):
            return self.unknown(node)
        if is_set and value.doubt:
            return value
        has_value = is_set and bool(value.text or not modifier.startswith(":"))
        if has_value != modifier.endswith("+"):
            return value if has_value else Word("", line)
        if len(parts) == 3 and (calculation := as_arithmetic(parts[2])):
            other = self.word(calculation)
        elif node.has_error:
            other = self.unknown(node)
        else:
            other = joined((self.word(part, is_operand) for part in parts[2:]), line)
        if modifier.endswith("="):
            self.assigned[name] = [replace(other, doubt=other.doubt or self.doubt)]
        if other.doubt == self.unknown(node).doubt and not is_set:  # as with $(...)
            return replace(other, doubt=f"only a shell can evaluate the default of ${name}, which you can export")
        return other
