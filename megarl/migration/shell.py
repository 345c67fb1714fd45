"""Split a launch script into words, without executing anything. Only the script's own constants are expanded."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from megarl.types import UserError

OPENS, CLOSES = ("if", "case", "for", "while", "until"), ("fi", "esac", "done")
BEFORE_COMMAND = ("then", "else", "elif", "do", "{", "!")
PRINTS = ("echo", "printf")
HERE_DOCUMENT = re.compile(r"""<<-?[ \t]*['"\\]?([A-Za-z_]\w*)['"]?""")
EXPANSION = re.compile(r"`|\$[\w{('@*#?$!-]")
DOTTED = re.compile(r"\+*\w+\.[\w.]+=")
SETTING = re.compile(r"[+~]*[a-z][^=]*=")  # in the place of a command
VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)\})")
ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)=([^\s~]{1,1000})")  # a shell splits a value at spaces, and expands a ~
ALONE = re.compile(r"[ \t\r]*(?:#.*)?$", re.MULTILINE)
CLOSING = {"(": ")", "{": "}", "'": "'", "`": "`"}


@dataclass(frozen=True)
class Word:
    text: str  # without the shell's quotes
    line: int
    expands: bool  # it has a variable or a command substitution
    is_conditional: bool
    array: str  # the name of the one that it is in
    program: int  # the line on which its command names a program; 0: it is in a list of overrides, or in an array


def words(file: str, script: str) -> Iterator[Word]:
    """Yield the words outside comments, here-documents and echo commands. Raises UserError for an unclosed quote."""
    at, line, depth = 0, 1, 0
    command = previous = delimiter = array = ""
    is_guarded, program = False, 0  # guarded: after && or ||
    constants: dict[str, str] = {}
    groups = 0  # open braces and parentheses: a function or a subshell
    while at < len(script):
        start, character = at, script[at]
        at += 1
        if script.startswith("\\\n", start):
            at += 1
        elif character == "#":
            at = _end_of_line(script, start)
        elif script.startswith("<<<", start):
            at += 2
        elif here := HERE_DOCUMENT.match(script, start):
            delimiter, at = here[1], here.end()
        elif character == "\n" and delimiter:
            end = re.compile(rf"^\t*{delimiter}$", re.MULTILINE).search(script, at)
            delimiter, at = "", end.end() if end else len(script)
        elif character in "\n;&|()":
            if character in "()":
                groups += 0 if depth else 1 if character == "(" else -1
                is_array = character == "(" and previous.endswith("=") and script[start - 1] == "="
                array = previous.rstrip("+=") if is_array else ""
            if not array:
                continues = character == "\n" and script[max(start - 80, 0) : start].rstrip().endswith(("&&", "||"))
                command, is_guarded = "", character in "&|" or continues
        elif not character.isspace() and character not in "<>":
            try:
                previous, expands, at = _word(script, start, constants)
            except IndexError:
                raise UserError(f"{file}, line {line}: a quote or bracket is never closed; close it") from None
            if not command and not array:
                groups += (previous == "{") - (previous == "}")
                is_certain = not (depth or groups or is_guarded or expands) and ALONE.match(script, at)
                if previous in ("source", ".", "eval"):
                    constants.clear()
                elif is_certain and (given := ASSIGNMENT.fullmatch(previous)) and _is_set_once(script, given[1]):
                    constants[given[1]] = given[2]
            elif command == "function":
                groups += previous == "{"
            if not command and not array and previous not in BEFORE_COMMAND:
                command, program = previous, 0 if SETTING.match(previous) else line
                depth = max(depth + (command in OPENS) - (command in CLOSES), 0)
            if command not in PRINTS:
                yield Word(
                    previous, line, expands, depth > 0 or bool(array) and is_guarded, array, program * (not array)
                )
        line += script.count("\n", start, at)


def _is_set_once(script: str, name: str) -> bool:
    otherwise = (
        rf"^[^#\n]*\b(?:for|select|read|readarray|mapfile|getopts|unset|let|printf)\s.*\b{name}\b|\(\(.*\b{name}\b"
    )
    return len(re.findall(rf"(?<![\w.]){name}(?:\+?=|\[)", script)) == 1 and not re.search(otherwise, script, re.M)


def _end_of_line(script: str, at: int) -> int:
    end = script.find("\n", at)
    return len(script) if end < 0 else end


def _word(script: str, at: int, constants: dict[str, str]) -> tuple[str, bool, int]:
    """Return the text of the word that starts here, whether it expands, and its end.

    Unlike in a shell, spaces within the brackets of an override's list don't end it.
    """
    text, quote, brackets, expands = "", "", 0, False
    while quote or at < len(script):
        character, end = script[at], at + 1
        if character == quote:
            quote = ""
        elif quote == "'":
            text += character
        elif character == "\\" and (not quote or script[end] in '$`"\\\n'):
            text, end = text + script[end : end + 1].strip("\n"), end + 1
        elif (named := VARIABLE.match(script, at)) and (value := constants.get(named[1] or named[2])):
            text, end = text + value, named.end()
        elif EXPANSION.match(script, at) and not (quote and script.startswith("$'", at)):
            end = _end_of_expansion(script, at)
            text, expands = text + script[at:end], True
        elif quote:
            text += character
        elif character in "'\"":
            quote = character
        elif character in "\n;&|()<>" or character.isspace() and brackets <= 0:
            break
        else:
            brackets += (character in "[{" and bool(DOTTED.match(text))) - (character in "]}")
            text += character
        at = end
    return text, expands, at


def _end_of_expansion(script: str, at: int) -> int:
    at += script[at] == "$"
    opening, depth = script[at], 1
    while opening in CLOSING and depth:
        at += 1
        if script[at] == "\\":
            at += 1
        else:
            depth += -1 if script[at] == CLOSING[opening] else script[at] == opening
    return at + 1
