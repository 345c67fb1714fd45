"""The commands that a launch script would run, found by following its syntax tree. Nothing is executed."""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase

from tree_sitter import Node

from megarl.commands.migration.shell_syntax import line_of, parse, text_of
from megarl.commands.migration.shell_values import INTEGER, MAX_CHARACTERS, OPERATORS, Variables, Word, joined
from megarl.types import UserError

COMPARISONS = {"-eq": "==", "-ne": "!=", "-lt": "<", "-le": "<=", "-gt": ">", "-ge": ">="}
SETS_ANY_VARIABLE = ("source", ".", "eval")
SETS_ITS_ARGUMENTS = ("read", "readarray", "mapfile", "getopts", "printf", "unset")
NAME = re.compile(r"[A-Za-z_]\w*")
ONE_WORD = re.compile(r"[^\s*?[{~]+")  # that the shell neither splits nor expands
PLAIN_DECLARATION = re.compile(r"-[aAgrx]+")  # other flags, such as -i, change how a value is read
CHANGES_A_NUMBER = re.compile(r"\+\+|--|(?<![=!<>])=(?!=)")
Status = bool | str  # whether a command succeeds, or why that is not known


@dataclass(frozen=True)
class Command:
    words: list[Word]
    doubt: str  # why it may not run


@dataclass
class _Call:
    """A function that is running."""

    has_returned: Status = False
    shadowed: dict[str, list[Word]] = field(default_factory=dict)  # the caller's values of its local variables


def commands(file: str, script: str) -> list[Command]:
    """Raises UserError. An assignment counts as a command too, because a list of overrides can't be told from one."""
    reader = _Reader(Variables(file, is_batch_job="\n#SBATCH" in script))
    try:
        reader.run(parse(file, script))
    except RecursionError:
        raise UserError(f"{file} is nested too deeply; give --from a list of its overrides") from None
    return reader.commands


class _Reader:
    """Takes the branches that the script would take. Where they are unknown, it takes all, and doubts their effects."""

    def __init__(self, variables: Variables) -> None:
        self.variables, self.commands = variables, list[Command]()
        self._functions: dict[str, Node] = {}
        self._calls: list[_Call] = []
        self._doubt_of_patterns = ""  # once they may ignore case

    def run(self, node: Node) -> Status:
        has_returned = self._calls[-1].has_returned if self._calls else False
        if has_returned is True:
            return self.variables.unknown(node).doubt
        is_in_background = node.next_sibling is not None and node.next_sibling.type == "&"
        with self._doubting(has_returned), self._subshell() if is_in_background else nullcontext():
            status = self._statement(node)
        if node.type in ("command", "variable_assignment", "declaration_command", "test_command"):
            self._forget_calculated(node)
        return status

    def _statement(self, node: Node) -> Status:
        self.variables.count(node)
        children, unknown = node.named_children, self.variables.unknown(node).doubt
        match node.type:
            case "command" | "unset_command":
                return self._command(node, [])
            case "redirected_statement" if children[0].type == "command":  # arguments may follow a redirection
                later = [word for one in children[1:] for word in one.children_by_field_name("destination")[1:]]
                return self._command(children[0], later)
            case "variable_assignment":
                self._assign(node, values := self._assigned(node))
                return joined(values, 0).doubt or True
            case "declaration_command":
                self._declare(node)
            case "function_definition":
                self._functions[text_of(children[0])] = children[-1]
            case "if_statement":
                self._if(node, [child for child in children if child.type in ("elif_clause", "else_clause")])
            case "case_statement":
                self._case(children[0], [child for child in children if child.type == "case_item"])
            case "test_command":
                return self._test(node)
            case "list":
                return self._list(children[0], node.children[1].type == "&&", children[-1])
            case "negated_command":
                return status if isinstance(status := self.run(children[0]), str) else not status
            case "compound_statement" if node.children[0].type == "((":
                if not (value := self.variables.number(children[0])).doubt and len(children) == 1:
                    return value.text != "0"
                self._forget(node, unknown)
            case "for_statement" | "c_style_for_statement" | "while_statement":
                self._forget(node, unknown)
                with self._doubting(unknown):
                    self._all(children)
            case "subshell" | "pipeline":
                with self._subshell():
                    self._all(children)
            case "program" | "compound_statement" | "do_group" | "else_clause" | "redirected_statement":
                return self._all(children)
            case "variable_assignments":
                self._all(children)
        return unknown

    def _all(self, nodes: Sequence[Node]) -> Status:
        return [True, *(self.run(node) for node in nodes if node.type != "comment")][-1]

    @contextmanager
    def _doubting(self, status: Status) -> Iterator[None]:
        before = self.variables.doubt
        self.variables.doubt = before or (status if isinstance(status, str) else "")
        yield
        self.variables.doubt = before

    @contextmanager
    def _subshell(self) -> Iterator[None]:
        before = dict(self.variables.assigned)
        yield
        self.variables.assigned = before

    def _command(self, node: Node, later: list[Node]) -> Status:
        unknown, parts = self.variables.unknown(node).doubt, [*node.children, *later]
        parts = [part.children[0] if part.type == "command_name" else part for part in parts]
        assignments = [(part, self._assigned(part)) for part in parts if part.type == "variable_assignment"]
        arguments = [part for part in parts if not part.type.endswith(("variable_assignment", "redirect"))]
        words = [word for part in arguments for word in self.variables.arguments(part)]
        program, line = words[0].text if words else "", line_of(node)
        if program == "shopt" and any(word.text == "nocasematch" for word in words):
            self._doubt_of_patterns = unknown
        if program in SETS_ANY_VARIABLE and not words[-1].text.endswith("/activate"):
            doubt = f"line {line} may set any variable: run it in your shell, and remove it from a copy"
            self.variables.doubt_of_others = doubt
            self._doubt([name for name in self.variables.assigned if name.isidentifier()], line, doubt)
        elif program in SETS_ITS_ARGUMENTS:
            self._doubt([word.text for word in words[1:]], line, unknown)
        elif program == "let":
            self._doubt([name for word in words[1:] for name in NAME.findall(word.text)], line, unknown)
        elif program in ("set", "shift"):
            self._change_arguments(words, unknown)
        elif program == "return" and self._calls:
            self._calls[-1].has_returned = self.variables.doubt or True
        elif body := self._functions.get(program):
            variables = {text_of(part.children[0]): values for part, values in assignments}
            self._call(body, variables | {"@": words[1:]})
        elif (words or assignments) and program != "echo":
            overrides = [_as_override(part, joined(values, 0)) for part, values in assignments]
            self.commands.append(Command(overrides + words, self.variables.doubt))
        return {"true": True, "false": False}.get(program, unknown)

    def _call(self, body: Node, local_variables: dict[str, list[Word]]) -> None:
        self._calls.append(_Call())
        for name, words in local_variables.items():
            self._make_local(name, words)
        self.run(body)
        self.variables.assigned |= self._calls.pop().shadowed

    def _make_local(self, name: str, words: list[Word]) -> None:
        shadowed = self._calls[-1].shadowed
        if name not in shadowed:
            shadowed[name] = self.variables.get(name, 0)
            self.variables.assigned[name] = words

    def _declare(self, node: Node) -> None:
        """Follow `export`, `local` and their like, which expand all their arguments first."""
        targets = [child for child in node.named_children if child.type in ("variable_assignment", "variable_name")]
        names = [text_of(target).partition("=")[0].removesuffix("+") for target in targets]
        flags = [text_of(child) for child in node.named_children if child.type == "word"]
        assignments = [(target, self._assigned(target)) for target in targets if target.type == "variable_assignment"]
        is_global = text_of(node.children[0]) in ("export", "readonly") or "g" in "".join(flags)
        if self._calls and not is_global:
            for name in names:
                self._make_local(name, [])
        for assignment, values in assignments:
            self._assign(assignment, values)
        if not all(PLAIN_DECLARATION.fullmatch(flag) for flag in flags):
            self._doubt(names, line_of(node), self.variables.unknown(node).doubt)

    def _change_arguments(self, words: list[Word], unknown: str) -> None:
        """Follow `shift`, and a `set` that has more than options."""
        before, texts = self.variables.get("@", words[0].line), [word.text for word in words]
        match texts:
            case ["shift"]:
                after = before[1:]
            case ["shift", count] if count.isdecimal() and INTEGER.fullmatch(count):
                after = before[int(count) :]
            case ["shift", *_]:
                after = [replace(word, doubt=unknown) for word in before]
            case _ if "--" in texts:
                after = words[texts.index("--") + 1 :]
            case [_, first, *_] if not first.startswith(("-", "+")):
                after = words[1:]
            case _:
                return
        if doubt := self.variables.doubt:
            after = [replace(word, doubt=doubt) for word in max(before, after, key=len)]
        self.variables.assigned["@"] = after

    def _assigned(self, node: Node) -> list[Word]:
        if (value := node.child_by_field_name("value")) is None:
            return [Word("", line_of(node))]
        if value.type != "array":
            return [self.variables.word(value)]
        parts = [part for part in value.named_children if part.type != "comment"]
        return [word for part in parts for word in self.variables.arguments(part)]

    def _assign(self, node: Node, new: list[Word]) -> None:
        target, line, doubt = node.children[0], line_of(node), self.variables.doubt
        if target.type == "subscript":
            return self._doubt([text_of(target.children[0])], line, self.variables.unknown(node).doubt)
        name, is_array = text_of(target), node.children[-1].type == "array"
        old = self.variables.get(name, line)
        if node.children[1].type == "+=":
            new = [replace(word, doubt=word.doubt or doubt) for word in new]
            new = old + new if is_array else [joined(old + new, line)]
        elif doubt and [word.text for word in old] != [word.text for word in new]:  # it may hold either
            either = [replace(word, doubt=doubt) for word in old + new]
            new = either if is_array else [joined(either, line, " ")]
        else:
            new = old if doubt else new
        if sum(len(word.text) + 1 for word in new) > MAX_CHARACTERS:
            raise UserError(f"{self.variables.file}, line {line}: {name} is too long; shorten it")
        self.variables.assigned[name] = new
        if not is_array:
            self.commands.append(Command([_as_override(node, new[0])], doubt))

    def _doubt(self, names: list[str], line: int, doubt: str) -> None:
        for name in names:
            words = self.variables.get(name, line) or [Word(f"${name}", line)]
            self.variables.assigned[name] = [replace(word, doubt=word.doubt or doubt) for word in words]

    def _forget(self, node: Node, doubt: str) -> None:
        """Doubt the variables that a loop or a calculation may change."""
        if node.type == "variable_name" and node.parent and "expansion" not in node.parent.type:
            self._doubt([text_of(node)], line_of(node), doubt)
        for child in node.named_children:
            self._forget(child, doubt)

    def _forget_calculated(self, node: Node) -> None:
        """Doubt the variables of a calculation that assigns, such as $((count++))."""
        if node.type == "arithmetic_expansion" and CHANGES_A_NUMBER.search(text_of(node)):
            self._doubt(NAME.findall(text_of(node)), line_of(node), self.variables.unknown(node).doubt)
        elif "$((" in text_of(node):
            for child in node.named_children:
                self._forget_calculated(child)

    def _if(self, node: Node, others: list[Node]) -> None:
        then = next(child.start_byte for child in node.children if child.type == "then")
        own = [child for child in node.named_children if child not in others]
        status = self._all([child for child in own if child.start_byte < then])
        with self._doubting(status):
            if status is not False:
                self._all([child for child in own if child.start_byte > then])
            if status is not True and others and others[0].type == "elif_clause":
                self._if(others[0], others[1:])
            elif status is not True:
                self._all(others)

    def _case(self, subject: Node, items: list[Node]) -> None:
        value = self.variables.word(subject, is_operand=True)
        doubt = value.doubt or self._doubt_of_patterns
        for item in items:
            pattern_nodes = item.children_by_field_name("value")
            patterns = [self.variables.pattern(pattern) for pattern in pattern_nodes]
            doubt = doubt or joined(patterns, 0).doubt
            if doubt or any(fnmatchcase(value.text, pattern.text) for pattern in patterns):
                with self._doubting(doubt):
                    self._all([child for child in item.named_children if child not in pattern_nodes])
                if item.child_by_field_name("fallthrough"):
                    doubt = doubt or self.variables.unknown(item).doubt
                if not doubt:
                    return

    def _list(self, left: Node, is_and: bool, right: Node) -> Status:
        if (first := self.run(left)) is (not is_and):
            return first
        with self._doubting(first):
            second = self.run(right)
        return second if first is is_and or second is (not is_and) else first

    def _test(self, node: Node) -> Status:
        words = self._operands(node)
        if doubt := joined(words, 0).doubt or self._doubt_of_patterns:
            return doubt
        texts = {word.text for word in words}
        match [word.text for word in words]:
            case []:
                return False
            case [sign, _] | [_, sign] if sign in ("=", "==", "!=", *COMPARISONS) and not {"-n", "-z", "!"} & texts:
                return False  # an operand is missing, which is an error
            case [text] | ["-n", text]:
                return bool(text)
            case ["-z", text]:
                return not text
            case [left, "=" | "==" | "!=" as sign, right] if not {*"*?[(\\"} & {*right}:
                return (left == right) != (sign == "!=")
            case [left, sign, right] if sign in COMPARISONS and INTEGER.fullmatch(left) and INTEGER.fullmatch(right):
                return bool(OPERATORS[COMPARISONS[sign]](int(left), int(right)))
        return self.variables.unknown(node).doubt

    def _operands(self, test: Node) -> list[Word]:
        """Return the words of a test. In single brackets, an expansion without quotes may be no word, or several."""
        words = []
        for part in (leaf for child in test.children[1:-1] for leaf in _leaves(child)):
            word = self.variables.word(part, is_operand=True)
            is_split = test.children[0].type == "[" and part.type not in ("string", "raw_string") and part.is_named
            if is_split and not word.text and not word.doubt and not {*"'\""} & {*text_of(part)}:
                continue
            is_unsure = is_split and (not ONE_WORD.fullmatch(word.text) or self.variables.splits(word.text))
            words.append(replace(word, doubt=word.doubt or self.variables.unknown(part).doubt) if is_unsure else word)
        return words


def _as_override(assignment: Node, value: Word) -> Word:
    return Word(f"{text_of(assignment.children[0])}={value.text}", line_of(assignment), value.doubt)


def _leaves(node: Node) -> list[Node]:
    is_expression = node.type in ("binary_expression", "unary_expression")
    return [leaf for child in node.children for leaf in _leaves(child)] if is_expression else [node]
