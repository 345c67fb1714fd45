"""What plain scalars are by YAML 1.2's core schema, what is refused, and that any text comes back from a dump."""

import datetime

import pytest
import yaml
from texts import TEXTS, VALUES, strings

from megarl.config import load_config, yaml12
from megarl.types import UserError


@pytest.mark.parametrize("text", VALUES)
def test_a_plain_scalar_is_what_the_core_schema_says(text):
    for value in (yaml12.load(text), yaml12.load(f"key: {text}")["key"], yaml12.load(f"{{key: {text}}}")["key"]):
        assert (value, type(value)) == (VALUES[text], type(VALUES[text]))


@pytest.mark.parametrize("text", sorted({*TEXTS} - {"-"}))
def test_anything_else_is_the_text_it_is(text):
    assert yaml12.load(text) == text and yaml12.load(f"key: {text}") == {"key": text}


@pytest.mark.parametrize(
    "text",
    [
        "a: &a {x: 1, y: 2}\nb: {y: 3, <<: *a}",
        "a: &a {x: 1}\nb: &b {<<: *a, y: 2}\nc: &c {x: 3, z: 4}\nd: {<<: [*b, *c]}",
        "b: {<<: {x: [1]}, '<<': 2}",
        "a: &a {x: {y: 1}}\nb:\n  <<: *a\n  x: {z: 2}",
    ],
)
def test_the_merge_key_does_what_it_does_in_pyyaml(text):
    assert yaml12.load(text) == yaml.safe_load(text)


@pytest.mark.parametrize("text", ["{<<: 1}", "{<<: [a]}", "{<<: {}, <<: {}}", "{<<: {a: 1}, b: 1, b: 2}"])
def test_a_wrong_merge_is_refused(text):
    with pytest.raises(yaml12.InvalidYAML, match="<<|b is given twice"):
        yaml12.load(text)


def test_an_alias_is_a_copy():
    value = yaml12.load("a: &a {x: {y: 1}}\nb: *a\nc: {<<: *a}")
    value["a"]["x"]["y"] = 2
    assert value["b"] == value["c"] == {"x": {"y": 1}}


def test_older_types_are_those_of_pyyaml():
    text = "a: [yes, No, ON, off, 'no', n, 1_000, 1__0x]\nb: {c: &c no, d: *c}"
    assert yaml12.load(text, older_types=True) == yaml.safe_load(text)
    assert yaml12.load("on: no", older_types=True) == {"on": False}


@pytest.mark.parametrize(
    "text",
    [
        "a: 1\na: 2",
        "!!int many",
        "!!bool yes",
        "!!binary aGk=",
        "!!timestamp 2024-01-01",
        "!!set {a}",
        "!!python/name:os.system",
        "&a [*a]",
        "&a {b: *a}",
        "[" * 1500,
        "9" * 5000,
        '"\\ud800"',
        "a: b: c",
        "--- 1\n--- 2",
        "{[a]: 1}",
        '"\\U99999999"',
        "%YAML 1.3\n--- 1",
        "0x" + "f" * 5000,
    ],
)
def test_what_the_core_schema_lacks_is_refused(text):
    with pytest.raises(yaml.YAMLError):
        yaml12.load(text)


def test_every_text_comes_back_from_a_dump_and_is_text_to_yaml_1_1_too():
    texts = list(strings())
    dumped = yaml12.dump({"texts": texts, "keys": {text: [text] for text in texts}})
    assert yaml12.load(dumped) == {"texts": texts, "keys": {text: [text] for text in texts}}
    assert yaml.safe_load(dumped)["texts"] == texts
    dated = yaml12.dump({"date": "2024-01-01"})
    assert not isinstance(yaml.safe_load(dated)["date"], datetime.date)


@pytest.mark.parametrize("text", ["pattern: #### (.*)", "a: {b: 1}\nc:   # none", "- a\n- # b", "a: #\nb: 1"])
def test_a_text_that_a_comment_has_eaten_is_refused(text):
    with pytest.raises(yaml.YAMLError, match="there is no value before the comment"):
        yaml12.load(text)
    for fine in ("a: null # none", "a: ~ # none", "a: # below\n  b: 1", "a: # below\n- b", "# all", "a: '' # none"):
        yaml12.load(fine)


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("run:\n\tsteps: 3", "replace the tab with spaces"),
        ("run:\n  steps:\xa03\n\n  seed: 1", "replace the no-break space in line 2 with a space"),
        ("run:\n  seed: 1\n  steps:\xa03", "replace the no-break space in line 3 with a space"),
        ("run:\n  steps:\xa03", "replace the no-break space (\\xa0) with a space"),
        ("data:\n  system_prompt: Note\xa0: be brief", "needs quotes"),
    ],
)
def test_a_mistake_that_an_editor_hides_is_named(tmp_path, text, hint):
    (tmp_path / "c.yaml").write_text(text)
    with pytest.raises(UserError) as caught:
        load_config(tmp_path / "c.yaml")
    assert hint in str(caught.value)


def test_a_directive_does_not_bring_back_yaml_1_1():
    assert yaml12.load("%YAML 1.1\n---\na: no\nb: 010") == {"a": "no", "b": 10}


def test_line_breaks_of_yaml_1_1_are_text():
    assert yaml12.load("a: 'x\u2028y\x85z'\nb: x\u2029 y") == {"a": "x\u2028y\x85z", "b": "x\u2029 y"}


@pytest.mark.parametrize("number", [0, -1, 10**30, 1e-300, 1e22, 0.1, -0.0, 123456789.123456789])
def test_numbers_come_back_from_a_dump(number):
    back = yaml12.load(yaml12.dump(number))
    assert (back, type(back)) == (number, type(number))


def laughs(levels, item="1"):
    lists = [f"- &a{i + 1} [{', '.join([f'*a{i}'] * 9)}]" for i in range(levels)]
    return "\n".join([f"- &a0 {item}", *lists])


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (laughs(10), "line 6: not valid YAML (more than 20,000 values or 1,048,576 characters, with aliases expanded"),
        (laughs(3, "x" * 2000), "line 4: not valid YAML (more than 20,000 values"),
        ("a0: &a0 1\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}]\n" for i in range(60)), "the limit is 50 levels"),
        ("[" + '{"question": "1+1=", "answer": "2"}, ' * 200_000 + "]", "longer than 1,048,576 characters"),
    ],
    ids=["aliases", "aliases of a long text", "aliases in depth", "a data set"],
)
def test_a_config_beyond_the_limits_is_refused_in_one_line(tmp_path, text, words):
    (tmp_path / "c.yaml").write_text(text)
    with pytest.raises(UserError) as caught:
        load_config(tmp_path / "c.yaml")
    assert words in str(caught.value) and len(str(caught.value)) < 300
    assert len(yaml12.load(laughs(3))[-1]) == 9


@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_a_template_that_a_comment_cuts_short_is_not_used_in_silence(tmp_path, capsys, mark):
    def template(text):
        before = f"{mark}model: {{path: m}} ## m\ndata:\n  train: t\n"
        (tmp_path / "c.yaml").write_text(f"{before}  prompt_template: {text}\n")
        return load_config(tmp_path / "c.yaml").data.prompt_template, capsys.readouterr().err

    with pytest.raises(UserError, match="line 4: YAML reads #### please as a comment.*in single quotes"):
        template("Solve {problem} and put the result after #### please")
    with pytest.raises(UserError, match="line 4: YAML reads #1 first as a comment.*in single quotes"):
        template("Solve {problem}, part #1 first")
    assert template("'Solve {problem} #### please' ## mine") == ("Solve {problem} #### please", "")
    assert template("Solve {problem}  # mine") == ("Solve {problem}", "")
