"""The commands that a launch script would run, found by following its syntax tree. Nothing is executed."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from tree_sitter import Node

from megarl.commands.migration.shell_syntax import line_of, parse, text_of
from megarl.commands.migration.shell_values import INTEGER, MAX_CHARACTERS, OPERATORS, Variables, Word, joined
from megarl.types import UserError

COMPARISONS = {"-eq": "==", "-ne": "!=", "-lt": "<", "-le": "<=", "-gt": ">", "-ge": ">="}
SETS_ANY_VARIABLE = ("source", ".", "eval")
SETS_ITS_ARGUMENTS = ("read", "readarray", "mapfile", "getopts", "printf", "unset")
Status = bool | str  # whether a command succeeds, or why that is not known


@dataclass(frozen=True)
class Command:
    words: list[Word]
    doubt: str  # why it may not run


def commands(file: str, script: str) -> list[Command]:
    """Raises UserError. An assignment counts as a command too, because a list of overrides can't be told from one."""
    reader = _Reader(Variables(file))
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

    def run(self, node: Node) -> Status:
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
            case "declaration_command":  # export expands all its arguments first
                assignments = [child for child in children if child.type == "variable_assignment"]
                for one, values in [(one, self._assigned(one)) for one in assignments]:
                    self._assign(one, values)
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
                before = dict(self.variables.assigned)
                self._all(children)
                self.variables.assigned = before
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

    def _command(self, node: Node, later: list[Node]) -> Status:
        unknown, parts = self.variables.unknown(node).doubt, [*node.children, *later]
        parts = [part.children[0] if part.type == "command_name" else part for part in parts]
        words: list[Word] = []
        for part in parts:
            if part.type == "variable_assignment":  # for this command alone
                words.append(_as_override(part, joined(self._assigned(part), 0)))
            elif not part.type.endswith("redirect"):
                words += self.variables.arguments(part)
        program = words[0].text if words else ""
        if program in SETS_ANY_VARIABLE and not words[-1].text.endswith("/activate"):
            doubt = f"line {line_of(node)} may set any variable: run it in your shell, and remove it from a copy"
            self.variables.doubt_of_others = doubt
            self._doubt([name for name in self.variables.assigned if name.isidentifier()], line_of(node), doubt)
        elif program in SETS_ITS_ARGUMENTS:
            self._doubt([word.text for word in words[1:]], line_of(node), unknown)
        elif body := self._functions.get(program):
            positional = {"@": words[1:], **{str(i): words[i : i + 1] for i in range(1, 10)}}
            before = {name: self.variables.assigned.get(name, []) for name in positional}
            self.variables.assigned |= positional
            self.run(body)
            self.variables.assigned |= before
        elif words and program != "echo":
            self.commands.append(Command(words, self.variables.doubt))
        return {"true": True, "false": False}.get(program, unknown)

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
        doubt = value.doubt
        for item in items:
            patterns = [self.variables.word(one) for one in item.children_by_field_name("value")]
            doubt = doubt or joined(patterns, 0).doubt
            if doubt or any(fnmatchcase(value.text, pattern.text) for pattern in patterns):
                with self._doubting(doubt):
                    self._all([one for one in item.named_children if one not in item.children_by_field_name("value")])
                if not doubt:
                    return

    def _list(self, left: Node, is_and: bool, right: Node) -> Status:
        if (first := self.run(left)) is (not is_and):
            return first
        with self._doubting(first):
            second = self.run(right)
        return second if first is is_and or second is (not is_and) else first

    def _test(self, node: Node) -> Status:
        words = [self.variables.word(part, is_operand=True) for one in node.children[1:-1] for part in _leaves(one)]
        if doubt := joined(words, 0).doubt:
            return doubt
        match [word.text for word in words]:
            case [text] | ["-n", text]:
                return bool(text)
            case ["-z", text]:
                return not text
            case [left, "=" | "==" | "!=" as sign, right] if not {*"*?["} & {*right}:
                return (left == right) != (sign == "!=")
            case [left, sign, right] if sign in COMPARISONS and INTEGER.fullmatch(left) and INTEGER.fullmatch(right):
                return bool(OPERATORS[COMPARISONS[sign]](int(left), int(right)))
        return self.variables.unknown(node).doubt


def _as_override(assignment: Node, value: Word) -> Word:
    return Word(f"{text_of(assignment.children[0])}={value.text}", line_of(assignment), value.doubt)


def _leaves(node: Node) -> list[Node]:
    is_expression = node.type in ("binary_expression", "unary_expression")
    return [leaf for child in node.children for leaf in _leaves(child)] if is_expression else [node]
